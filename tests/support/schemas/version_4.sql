-- The schema of distlock, for PostgreSQL 13 or later. This script creates, upgrades or repairs it.
--
-- Run the script as one transaction. It is safe to run again, from several connections at once, and while processes
-- of earlier versions are running.

SELECT pg_catalog.pg_advisory_xact_lock(1684824939, -1);

-- A new schema belongs to the database's owner, if this role is a member of that role. Login roles can then be replaced
-- without losing the schema. `privileges.sql` gives the contents the same owner.
DO $$
DECLARE
  database_owner oid := (SELECT datdba FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database());
BEGIN
  IF NOT EXISTS (SELECT FROM pg_catalog.pg_namespace WHERE nspname = 'distlock') THEN
    CREATE SCHEMA distlock;
    -- A member that does not inherit the owner's privileges would lock itself out.
    IF pg_catalog.pg_has_role(database_owner, 'USAGE') THEN
      BEGIN
        EXECUTE 'ALTER SCHEMA distlock OWNER TO ' || database_owner::pg_catalog.regrole::text;
      EXCEPTION WHEN insufficient_privilege THEN
        -- The membership lacks the SET option, so the schema stays with this role.
      END;
    END IF;
  END IF;
END $$;

-- The next part is skipped if a later version is installed, so that the public interface is never downgraded.
DO $unless_newer$
DECLARE
  existing_tables constant oid[] := ARRAY(
    SELECT oid FROM pg_catalog.pg_class
    WHERE relnamespace = 'distlock'::pg_catalog.regnamespace AND relname IN ('leases', 'waiters', 'completions', 'fences')
  );
BEGIN IF NOT EXISTS (
  SELECT FROM pg_catalog.pg_proc JOIN pg_catalog.pg_namespace AS schema ON schema.oid = pronamespace
  WHERE nspname = 'distlock' AND proname ~ '^run_[0-9]+$' AND proname > 'run_4'
) THEN

EXECUTE $shared$

-- The tables, which all versions share. Add no table and no column: a subscriber of a publication `FOR ALL TABLES`
-- would not have it, and the user's logical replication would stop.

-- One row per grant. The next holder needs the row's primary key, and the row cannot be deleted while a
-- transaction that has checked it is open. That is why no stale write can commit.
--
-- No indexed column is ever updated, so a renewal is a HOT update and never conflicts with a check. Truncation
-- by VACUUM is off, because it locks the whole table.
CREATE TABLE IF NOT EXISTS distlock.leases (
  acquired_at timestamptz NOT NULL,
  expires_at timestamptz NOT NULL,
  ttl_ms bigint NOT NULL,
  fence bigint,
  -- Identifies this grant. The owner does not, because a delayed copy of an acquire can grant it the key again.
  grant_id uuid NOT NULL,
  -- The number of the permit. A reader has a negative number instead, which it derives from its owner token. Readers
  -- exclude permit 0, and all have the `acquired_at` of the first reader.
  permit bigint NOT NULL,
  -- The holder has finished, but the row must stay: for `at_least`, or because a transaction has checked it.
  is_released boolean NOT NULL,
  was_queued boolean NOT NULL,
  -- The SHA-256 hash of the key, because a key can be too long for an index.
  id bytea NOT NULL,
  key bytea NOT NULL,
  owner text NOT NULL,
  PRIMARY KEY (id, permit)
) WITH (vacuum_truncate = false, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000);

-- The wait queues. They only decide the order, so losing them in a crash cannot cause two holders.
CREATE UNLOGGED TABLE IF NOT EXISTS distlock.waiters (
  waiting_since timestamptz NOT NULL,
  expires_at timestamptz NOT NULL,
  -- How many holders the waiter allows, or 0 for a reader.
  permits int NOT NULL,
  is_notified boolean NOT NULL,
  id bytea NOT NULL,
  owner text NOT NULL,
  -- The channel that the waiter's process listens on, or NULL if the waiter polls.
  channel text,
  PRIMARY KEY (id, owner)
) WITH (vacuum_truncate = false, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000);

-- The completion records of `once`. A user's transaction only inserts, under its own grant, so that nobody has
-- to wait for that transaction.
CREATE TABLE IF NOT EXISTS distlock.completions (
  expires_at timestamptz NOT NULL,
  grant_id uuid NOT NULL,
  id bytea NOT NULL,
  key bytea NOT NULL,
  owner text NOT NULL,
  result bytea NOT NULL,
  PRIMARY KEY (id, grant_id),
  -- The index for the sweep. Unlike `CREATE INDEX IF NOT EXISTS`, a constraint does not lock an existing table.
  UNIQUE (expires_at, grant_id)
) WITH (vacuum_truncate = false);

-- The latest fencing token of all keys in a slot. There are at most 65,536 rows, and they are never swept.
CREATE TABLE IF NOT EXISTS distlock.fences (
  slot int PRIMARY KEY,
  fence bigint NOT NULL
) WITH (fillfactor = 70);

-- A restore adds the constraints last, so an interrupted restore leaves tables without them. Such a table can have
-- gained duplicates since, of which the latest stays.
DO $$
DECLARE
  missing record;
BEGIN
  -- A repair locks the table. With all primary keys, the schema is in use, so an upgrade leaves the repair to a later run.
  IF pg_catalog.to_regproc('distlock.run_4') IS NULL AND (
    SELECT pg_catalog.count(*) >= 4 FROM pg_catalog.pg_constraint
    WHERE connamespace = 'distlock'::pg_catalog.regnamespace AND contype = 'p'
  ) THEN
    RETURN;
  END IF;
  FOR missing IN
    SELECT * FROM (VALUES
      ('distlock.leases', 'p', 'PRIMARY KEY', 'id, permit', 'expires_at'),
      ('distlock.waiters', 'p', 'PRIMARY KEY', 'id, owner', 'expires_at'),
      ('distlock.completions', 'p', 'PRIMARY KEY', 'id, grant_id', 'expires_at'),
      ('distlock.completions', 'u', 'UNIQUE', 'expires_at, grant_id', 'expires_at'),
      ('distlock.fences', 'p', 'PRIMARY KEY', 'slot', 'fence')
    ) AS needed (table_name, code, kind, key_columns, latest_by)
    WHERE NOT EXISTS (
      SELECT FROM pg_catalog.pg_constraint WHERE conrelid = table_name::pg_catalog.regclass AND contype::text = code
    )
  LOOP
    -- A published table rejects DELETE while it has no replica identity, which is normally the primary key.
    EXECUTE pg_catalog.format(
      'ALTER TABLE %1$s REPLICA IDENTITY FULL;
      DELETE FROM %1$s WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM %1$s EXCEPT (SELECT DISTINCT ON (%3$s) ctid FROM %1$s ORDER BY %3$s, %4$s DESC)
      ));
      ALTER TABLE %1$s ADD %2$s (%3$s), REPLICA IDENTITY DEFAULT',
      missing.table_name, missing.kind, missing.key_columns, missing.latest_by
    );
  END LOOP;
END $$;

-- The functions for applications. Only the newest installed version defines them, so they must accept the tickets of
-- the previous release. They call no private routine, so that a role only needs EXECUTE on what it calls.

-- For the user's transaction. Fails unless the ticket's holder still has every lease of the ticket, and keeps others
-- from acquiring those locks until the transaction ends.
--
-- A ticket is `distlock1,<once in ms>,<fingerprint>,<marks><key>:<grant>`, with the last part repeated for each lease.
-- The fingerprint and the keys are in hexadecimal. A lease can have these marks, in this order:
--
--   +  It belongs to another guard than the ticket's own.
--   ?  The same, and it may have been granted after the transaction's snapshot.
--   !  No ticket has this mark. It guards a statement that has to stay, as explained below.
--   -  `distlock.done` must record it without the result.
--
-- `distlock.done` records the first lease, and each other lease that ends in `:<once in ms>:<fingerprint>`.
CREATE OR REPLACE FUNCTION distlock.check(ticket text) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
DECLARE
  part text;
  lock_key bytea;
  lease_grant uuid;
  lease_ttl_ms bigint;
  timeout_ms bigint := extract(epoch FROM current_setting('idle_in_transaction_session_timeout')::interval) * 1000;
BEGIN
  IF ticket = 'distlock1,another store' THEN
    RAISE 'distlock: this lock has no ticket, because its manager does not keep its locks in PostgreSQL'
      USING ERRCODE = '22023', HINT = 'Connect the LockManager to this database.';
  -- The length of a grant is tested below, because `{32}` would make this expression four times as expensive.
  ELSIF (ticket ~ '^distlock1,[0-9]*,[0-9a-f]*(?:,[+?]?!?-?[0-9a-f]+:[0-9a-f]+(?::[0-9]+:[0-9a-f]*)?)+$') IS NOT TRUE THEN
    RAISE 'distlock: invalid ticket' USING ERRCODE = '22023', HINT = 'Pass the result of LockGuard::ticket.';
  END IF;
  FOREACH part IN ARRAY (string_to_array(ticket, ','))[4:] LOOP
    IF octet_length(split_part(part, ':', 2)) <> 32 THEN
      RAISE 'distlock: invalid ticket' USING ERRCODE = '22023', HINT = 'Pass the result of LockGuard::ticket.';
    END IF;
    lock_key := decode(ltrim(split_part(part, ':', 1), '+?!-'), 'hex');
    lease_grant := split_part(part, ':', 2);
    -- `FOR KEY SHARE` blocks a delete, but not a renewal. The expiry is not compared, because an old snapshot
    -- does not see renewals, and because the guarantee must not depend on a clock.
    SELECT ttl_ms INTO lease_ttl_ms FROM distlock.leases
    WHERE id = sha256(lock_key) AND grant_id = lease_grant AND NOT is_released
    FOR KEY SHARE;
    IF NOT FOUND THEN
      -- Above READ COMMITTED, the snapshot cannot tell a lease that was granted later from one that was deleted earlier.
      -- Unless the user runs this function with a ticket, the library then finds that out on its own connection.
      CONTINUE WHEN starts_with(part, '?')
        AND current_setting('transaction_isolation') IN ('repeatable read', 'serializable')
        AND NOT EXISTS (SELECT FROM distlock.leases WHERE id = sha256(lock_key) AND grant_id = lease_grant);
      -- The message is printable ASCII. A control character could forge a line in a log, and a character that the
      -- client's encoding lacks would turn this error into another.
      RAISE 'distlock: the lock on "%" was lost', (
        SELECT string_agg(
          CASE WHEN byte BETWEEN 32 AND 126 THEN chr(byte) ELSE E'\\x' || lpad(to_hex(byte), 2, '0') END, '' ORDER BY place
        )
        FROM generate_series(0, length(lock_key) - 1) AS place, get_byte(lock_key, place) AS byte
      ) USING
        ERRCODE = 'DL001',
        HINT = 'This also happens if the transaction began before the lock was acquired, '
          'or if the locks are in another database.';
    ELSIF left(part, 1) NOT IN ('+', '?') THEN
      -- Zero means no timeout, and the setting is a 32-bit number.
      timeout_ms := least(nullif(timeout_ms, 0), greatest(lease_ttl_ms, 1000), 2147483647);
    END IF;
    IF strpos(part, '!') > 0 THEN
      -- Keep this while fe8ac7b4 is supported. That release looks for this function's name here, and otherwise takes the
      -- schema for outdated. The call must not run, because each advisory lock takes an entry in the server's lock table.
      PERFORM pg_advisory_xact_lock_shared(uuid_hash_extended(lease_grant, 1));
    END IF;
  END LOOP;
  -- The transaction now keeps the key, so the server must end it if the holder stalls, either between
  -- statements or while it receives rows.
  PERFORM
    set_config('idle_in_transaction_session_timeout', timeout_ms::text, true),
    set_config('tcp_user_timeout', timeout_ms::text, true);
  RETURN true;
END $$;

-- For the user's transaction. Checks the ticket, and stores its completion records together with the work.
-- `result` is the JSON of the value to replay.
CREATE OR REPLACE FUNCTION distlock.done(ticket text, result text DEFAULT NULL) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
DECLARE
  parts constant text[] := (string_to_array(ticket, ','))[4:];
  fields text[];
  lease_grant uuid;
BEGIN
  PERFORM distlock.check(ticket);
  IF split_part(ticket, ',', 2) = '' THEN
    RAISE 'distlock: distlock.done requires a lock with `once`'
      USING ERRCODE = '22023', HINT = 'Add `once` to the lock, or use `commit` or distlock.check instead.';
  END IF;
  FOR place IN 1 .. cardinality(parts) LOOP
    -- The marks and the key, the grant, the window, and the fingerprint.
    fields := string_to_array(parts[place], ':');
    IF place = 1 THEN
      fields := fields[:2] || split_part(ticket, ',', 2) || split_part(ticket, ',', 3);
    END IF;
    CONTINUE WHEN cardinality(fields) = 2;
    lease_grant := fields[2];
    -- Shows the library that this transaction is open, so that the library stores no record for work that can still
    -- be rolled back.
    PERFORM pg_advisory_xact_lock_shared(uuid_hash_extended(lease_grant, 0));
    INSERT INTO distlock.completions (expires_at, grant_id, id, key, owner, result)
    SELECT
      clock_timestamp() + fields[3]::bigint * interval '1 ms',
      lease.grant_id,
      lease.id,
      lease.key,
      lease.owner,
      decode(fields[4], 'hex')
        || coalesce(CASE WHEN strpos(fields[1], '-') = 0 THEN convert_to(chr(10) || done.result, 'UTF8') END, '')
    FROM distlock.leases AS lease
    WHERE lease.id = sha256(decode(ltrim(fields[1], '+?!-'), 'hex')) AND lease.grant_id = lease_grant
    -- A query for an existing record would make unrelated SERIALIZABLE transactions conflict on the index's pages.
    ON CONFLICT DO NOTHING;
    -- A function with two guards can commit twice. Only a repeat of the first record is a mistake.
    IF place = 1 AND NOT FOUND THEN
      RAISE 'distlock: the completion record of this lock has already been stored'
        USING ERRCODE = '23505', HINT = 'Call `commit_done` or distlock.done only once for each lock.';
    END IF;
  END LOOP;
  RETURN true;
END $$;

$shared$;

-- The tables that this run has created go to the owner of `existing_tables`, or else to the schema's owner. Otherwise the
-- schema would depend on whoever ran this script. An existing table is never altered: that would wait for a dump, and
-- all lock requests would queue behind it.
DECLARE
  schema_id oid := 'distlock'::pg_catalog.regnamespace;
  new_owner oid := coalesce(
    (SELECT relowner FROM pg_catalog.pg_class WHERE oid = ANY (existing_tables) ORDER BY relname LIMIT 1),
    (SELECT nspowner FROM pg_catalog.pg_namespace WHERE oid = schema_id)
  );
  created text;
BEGIN
  FOR created IN
    SELECT oid::pg_catalog.regclass::text FROM pg_catalog.pg_class
    WHERE relnamespace = schema_id AND relname IN ('leases', 'waiters', 'completions', 'fences')
      AND oid <> ALL (existing_tables) AND pg_catalog.pg_has_role(new_owner, 'USAGE')
  LOOP
    EXECUTE 'ALTER TABLE ' || created || ' OWNER TO ' || new_owner::pg_catalog.regrole::text;
  END LOOP;
EXCEPTION WHEN insufficient_privilege THEN
  -- This role may not give tables to that owner. They work just as well where they are.
END;

END IF; END $unless_newer$;

-- The rules of locking: who gets a permit, and how a lease is renewed and ends.
--
-- The routines here and in `inspection.sql`, `records.sql` and `batches.sql` are private. Their names end in the schema's
-- version, so that processes of different versions can share a database.
--
-- The client calls `list_4` and the routines at the end of `batches.sql`. All others run with their caller's settings, and
-- those that write need the advisory lock of the key's slot. A reply is a line of words, where NULL is an empty word.

-- Returns the key's slot: the first 16 bits of its hash.
CREATE OR REPLACE FUNCTION distlock.slot_4(key_id bytea) RETURNS int
LANGUAGE sql IMMUTABLE AS $$
  SELECT get_byte(key_id, 0) * 256 + get_byte(key_id, 1)
$$;

-- Returns a duration in whole milliseconds, rounded down.
CREATE OR REPLACE FUNCTION distlock.millis_4(duration interval) RETURNS bigint
LANGUAGE sql IMMUTABLE AS $$
  SELECT floor(extract(epoch FROM duration) * 1000)::bigint
$$;

-- Returns the lease's owner. All readers of a key have one name, `readers <acquired_at in us>`.
CREATE OR REPLACE FUNCTION distlock.holder_4(lease distlock.leases) RETURNS text
LANGUAGE sql STABLE AS $$
  SELECT CASE
    WHEN lease.permit >= 0 THEN lease.owner
    ELSE 'readers ' || (extract(epoch FROM lease.acquired_at) * 1000000)::bigint
  END
$$;

-- Deletes a lease, and returns whether it is gone. Never waits for a user's transaction: a checked lease is only
-- marked, so that no further check passes, and is deleted by the first acquire after that transaction.
CREATE OR REPLACE FUNCTION distlock.vacate_4(key_id bytea, lease_permit bigint, moment timestamptz) RETURNS boolean
LANGUAGE plpgsql AS $$
BEGIN
  DELETE FROM distlock.leases WHERE ctid = (
    SELECT ctid FROM distlock.leases WHERE id = key_id AND permit = lease_permit FOR UPDATE SKIP LOCKED
  );
  IF FOUND THEN
    RETURN true;
  END IF;
  -- An update does not conflict with a check. It does wait for a sweep, after which the row is gone. The row is only
  -- written once, because the open transaction keeps every old version of it from being removed.
  UPDATE distlock.leases SET is_released = true, expires_at = least(expires_at, moment)
  WHERE id = key_id AND permit = lease_permit AND NOT (is_released AND expires_at <= moment);
  RETURN NOT EXISTS (SELECT FROM distlock.leases WHERE id = key_id AND permit = lease_permit);
END $$;

-- Issues a fencing token: the clock in microseconds, or the slot's last token plus one. A sequence would start
-- below the tokens that Redis issued before a migration, and could repeat after a failover.
CREATE OR REPLACE FUNCTION distlock.next_fence_4(key_id bytea, moment timestamptz, OUT token bigint)
LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO distlock.fences AS counter (slot, fence)
  VALUES (distlock.slot_4(key_id), extract(epoch FROM moment) * 1000000)
  ON CONFLICT (slot) DO UPDATE SET fence = greatest(counter.fence + 1, excluded.fence)
  RETURNING fence INTO token;
END $$;

-- Acquires a permit of the key. `waited_us` is how long the caller has waited, or NULL if it does not wait.
-- `reader_row` is the negative number of a reader, or NULL for any other caller.
--
-- This routine only reads the permits below 64. The arguments with a default describe the others, and come from
-- `take_any_permit_4`.
--
-- Replies `granted <permit> <free permits> <grant> <fence>` or `busy <remaining ms> <retry ms> <kept> <holder>`. A
-- retry time means that the key can become available without a notification. `kept` is `t` if an open transaction keeps
-- a lease that has ended. The transaction is not identified, because `pg_locks` is too expensive for every poll.
CREATE OR REPLACE FUNCTION distlock.take_permit_4(
  key_id bytea, lock_key bytea, caller text, moment timestamptz, lease_ms bigint, permit_count bigint,
  reader_row bigint, is_fenced boolean, waited_us bigint, own_channel text,
  high_taken bigint DEFAULT 0,
  first_free_high int DEFAULT 64,
  remaining interval DEFAULT NULL,
  -- When a permit last changed hands.
  changed_at timestamptz DEFAULT NULL,
  -- Whether an open transaction keeps a lease that has ended.
  is_pinned boolean DEFAULT false
) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  lease distlock.leases;
  other_reader distlock.leases;
  entry distlock.waiters;
  taken bigint[] := '{}';
  holder text;
  free_permit int := 0;
  arrival timestamptz;
  ahead int;
  retry_ms bigint;
BEGIN
  -- A reader is only kept out by permit 0, and looks for its own row. Other callers look at all readers.
  FOR lease IN
    SELECT * FROM distlock.leases
    WHERE id = key_id AND permit BETWEEN coalesce(reader_row, -9223372036854775807) AND coalesce(reader_row, -1)
    UNION ALL
    SELECT * FROM distlock.leases WHERE id = key_id AND permit BETWEEN 0 AND least(permit_count, 64) - 1
  LOOP
    IF lease.expires_at <= moment THEN
      CONTINUE WHEN distlock.vacate_4(key_id, lease.permit, moment);
      is_pinned := true;
      changed_at := greatest(changed_at, lease.expires_at);
    ELSIF lease.owner = caller AND NOT lease.is_released THEN
      -- The request was sent twice.
      UPDATE distlock.leases SET expires_at = moment + lease_ms * interval '1 ms'
      WHERE id = key_id AND permit = lease.permit;
      -- Otherwise the lease has just expired, and a sweep has deleted it.
      CONTINUE WHEN NOT FOUND;
      RETURN format('granted %s  %s %s', greatest(lease.permit, 0), lease.grant_id, lease.fence);
    ELSE
      remaining := least(remaining, lease.expires_at - moment);
      changed_at := greatest(changed_at, lease.acquired_at);
    END IF;
    IF greatest(lease.permit, 0) <> ALL (taken) THEN
      taken := taken || greatest(lease.permit, 0);
    END IF;
    holder := coalesce(holder, distlock.holder_4(lease));
  END LOOP;
  IF reader_row IS NOT NULL AND holder IS NULL THEN
    SELECT * INTO other_reader FROM distlock.leases WHERE id = key_id AND permit < 0 AND expires_at > moment LIMIT 1;
    -- If the reader has to wait for a writer, these describe who holds the key.
    holder := distlock.holder_4(other_reader);
    remaining := other_reader.expires_at - moment;
    changed_at := other_reader.acquired_at;
  END IF;
  WHILE free_permit = ANY (taken) LOOP
    free_permit := CASE WHEN free_permit = 63 THEN first_free_high ELSE free_permit + 1 END;
  END LOOP;

  -- Free permits belong to the waiters that have waited longest, if their own limit lets them use one. Readers
  -- do not have to wait for each other.
  SELECT * INTO entry FROM distlock.waiters WHERE id = key_id AND owner = caller;
  arrival := coalesce(entry.waiting_since, moment - coalesce(waited_us, 0) * interval '1 us');
  SELECT count(*) INTO ahead FROM distlock.waiters
  WHERE id = key_id AND expires_at > moment AND (waiting_since, owner) < (arrival, caller)
    AND (greatest(permits, 1) > free_permit OR free_permit = permit_count)
    AND (permits > 0 OR reader_row IS NULL);

  IF permit_count - high_taken - cardinality(taken) > ahead THEN
    DELETE FROM distlock.waiters WHERE id = key_id AND (owner = caller OR expires_at <= moment);
    INSERT INTO distlock.leases
      (acquired_at, expires_at, ttl_ms, fence, grant_id, permit, is_released, was_queued, id, key, owner)
    VALUES (
      coalesce(other_reader.acquired_at, moment), moment + lease_ms * interval '1 ms', lease_ms,
      CASE WHEN is_fenced THEN distlock.next_fence_4(key_id, moment) END,
      gen_random_uuid(), coalesce(reader_row, free_permit), false, entry.owner IS NOT NULL, key_id, lock_key, caller
    )
    RETURNING * INTO lease;
    RETURN format(
      'granted %s %s %s %s', free_permit, permit_count - high_taken - cardinality(taken) - 1, lease.grant_id, lease.fence
    );
  END IF;

  IF waited_us IS NOT NULL THEN
    -- An entry lasts for three of the waiter's heartbeats. It is refreshed once a second, so most polls only read.
    IF (entry.expires_at > moment + interval '2.6 s' AND entry.channel IS NOT DISTINCT FROM own_channel) IS NOT TRUE THEN
      INSERT INTO distlock.waiters (waiting_since, expires_at, permits, is_notified, id, owner, channel)
      VALUES (
        arrival, moment + interval '3.6 s', CASE WHEN reader_row IS NULL THEN permit_count ELSE 0 END, false,
        key_id, caller, own_channel
      )
      ON CONFLICT (id, owner) DO UPDATE
      SET expires_at = excluded.expires_at, is_notified = false, channel = excluded.channel;
    END IF;
    -- Nobody reports the end of a user's transaction. A long hold tends to last longer, so the first waiter polls
    -- after an eighth of the hold so far, and waiters further back poll less often.
    -- A notification queue that is filling up will soon reject the notification.
    IF own_channel IS NULL OR is_pinned OR pg_notification_queue_usage() > 0.5 THEN
      retry_ms := least(250, (1 + ahead) * least(50, greatest(1, distlock.millis_4(moment - changed_at) / 8)));
    ELSIF high_taken + cardinality(taken) < permit_count AND other_reader.id IS NULL THEN
      -- It is an earlier waiter's turn. If that waiter is dead, nobody reports that its entry has expired.
      retry_ms := 250;
    END IF;
  ELSIF is_pinned THEN
    retry_ms := 1;
  END IF;
  RETURN format('busy %s %s %s %s', distlock.millis_4(remaining), retry_ms, is_pinned, holder);
END $$;

-- Returns the lowest number from `lowest` upwards that is missing from an ascending array, by binary search.
CREATE OR REPLACE FUNCTION distlock.first_gap_4(numbers bigint[], lowest int) RETURNS int
LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
  -- The gap comes after at least `fewest` and at most `most` numbers.
  fewest int := 0;
  most int := cardinality(numbers);
  middle int;
BEGIN
  WHILE fewest < most LOOP
    middle := (fewest + most) / 2;
    IF numbers[middle + 1] = lowest + middle THEN
      fewest := middle + 1;
    ELSE
      most := middle;
    END IF;
  END LOOP;
  RETURN lowest + fewest;
END $$;

-- Acquires the lowest free permit of a semaphore with more than 64 permits, and replies as `take_permit_4` does. It reads
-- all leases, with one aggregate, because a loop would be several times slower.
CREATE OR REPLACE FUNCTION distlock.take_any_permit_4(
  key_id bytea, lock_key bytea, caller text, moment timestamptz, lease_ms bigint, permit_count bigint,
  is_fenced boolean, waited_us bigint, own_channel text
) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  high record;
  repeated distlock.leases;
  taken bigint[];
  is_pinned boolean := false;
BEGIN
  SELECT
    array_agg(permit) FILTER (WHERE expires_at > moment) AS live,
    array_agg(permit) FILTER (WHERE expires_at <= moment) AS expired,
    min(permit) FILTER (WHERE owner = caller AND expires_at > moment AND NOT is_released) AS own,
    min(expires_at) FILTER (WHERE expires_at > moment) AS first_expiry,
    max(acquired_at) AS changed_at
  INTO high
  FROM (
    SELECT permit, owner, acquired_at, expires_at, is_released FROM distlock.leases
    WHERE id = key_id AND permit BETWEEN 64 AND permit_count - 1 ORDER BY permit
  ) AS leases;

  IF high.own IS NOT NULL THEN
    -- The request was sent twice.
    UPDATE distlock.leases SET expires_at = moment + lease_ms * interval '1 ms' WHERE id = key_id AND permit = high.own
    RETURNING * INTO repeated;
    IF FOUND THEN
      RETURN format('granted %s  %s %s', repeated.permit, repeated.grant_id, repeated.fence);
    END IF;
  END IF;

  taken := coalesce(high.live, '{}');
  IF high.expired IS NOT NULL THEN
    taken := ARRAY(
      SELECT unnest(taken)
      UNION ALL
      SELECT permit FROM unnest(high.expired) AS permit WHERE NOT distlock.vacate_4(key_id, permit, moment)
      ORDER BY 1
    );
    is_pinned := cardinality(taken) > coalesce(cardinality(high.live), 0);
  END IF;
  RETURN distlock.take_permit_4(
    key_id, lock_key, caller, moment, lease_ms, permit_count, NULL, is_fenced, waited_us, own_channel,
    cardinality(taken), distlock.first_gap_4(taken, 64), high.first_expiry - moment, high.changed_at, is_pinned
  );
END $$;

-- Acquires a permit of a semaphore with more than 64 permits, without reading all of its leases. It tries 48 numbers from
-- 64 upwards, which leaves the lower ones to small semaphores for as long as possible.
--
-- Replies as `take_permit_4` does to a grant, or with NULL if `take_any_permit_4` has to decide. The number of free
-- permits is an estimate, which is only good enough for admitting more waiters.
CREATE OR REPLACE FUNCTION distlock.guess_permit_4(
  key_id bytea, lock_key bytea, caller text, moment timestamptz, lease_ms bigint, permit_count bigint, waited_us bigint
) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  -- An owner always gets the same numbers, so a repeated request finds its lease.
  guesses constant bigint[] := ARRAY(
    SELECT DISTINCT 64 + abs(hashtextextended(caller, seed) % (permit_count - 64)) FROM generate_series(1, 48) AS seed
  );
  free bigint[] := guesses;
  expired bigint[];
  lease record;
  arrival timestamptz;
  ahead int;
  was_queued boolean;
  new_grant constant uuid := gen_random_uuid();
BEGIN
  -- The first holder of a free key has permit 0. With `= ANY`, a plan that was made for a small table reads all leases.
  FOR lease IN
    SELECT guessed.* FROM unnest(guesses || 0::bigint) AS guess, LATERAL (
      SELECT permit, owner, expires_at FROM distlock.leases WHERE id = key_id AND permit = guess LIMIT 1
    ) AS guessed
  LOOP
    IF lease.owner = caller THEN
      RETURN NULL;
    ELSIF lease.expires_at > moment THEN
      free := array_remove(free, lease.permit);
    ELSE
      expired := expired || lease.permit;
    END IF;
  END LOOP;

  SELECT waiting_since INTO arrival FROM distlock.waiters WHERE id = key_id AND owner = caller;
  was_queued := FOUND;
  arrival := coalesce(arrival, moment - coalesce(waited_us, 0) * interval '1 us');
  SELECT count(*) INTO ahead FROM distlock.waiters
  WHERE id = key_id AND expires_at > moment AND permits > 64 AND (waiting_since, owner) < (arrival, caller);
  -- A caller that does not wait needs the exact number of free permits, because one entry can stand for many waiters.
  IF cardinality(free) <= ahead OR (ahead > 0 AND waited_us IS NULL) THEN
    RETURN NULL;
  ELSIF free[1] = ANY (expired) THEN
    IF NOT distlock.vacate_4(key_id, free[1], moment) THEN
      RETURN NULL;
    END IF;
  END IF;

  IF was_queued THEN
    DELETE FROM distlock.waiters WHERE id = key_id AND owner = caller;
  END IF;
  INSERT INTO distlock.leases (acquired_at, expires_at, ttl_ms, grant_id, permit, is_released, was_queued, id, key, owner)
  VALUES (
    moment, moment + lease_ms * interval '1 ms', lease_ms, new_grant, free[1], false, was_queued, key_id, lock_key, caller
  );
  RETURN format(
    'granted %s %s %s', free[1],
    CASE WHEN waited_us IS NOT NULL THEN (cardinality(free) - 1) * (permit_count - 64) / cardinality(guesses) END,
    new_grant
  );
END $$;

-- Marks the waiters whose turn has come as notified, and returns them: all readers ahead of the first writer, or else
-- the first waiter that can use a free permit. They must then acquire within 500 ms, so a dead waiter only delays the
-- others until their next heartbeat. The lease of `releaser` counts as free, so that after `at_least` the waiter learns
-- when the key expires. `freed_permit` is the permit that `releaser` had, or 0 if that is unknown.
CREATE OR REPLACE FUNCTION distlock.notify_next_4(
  key_id bytea, releaser text, freed_permit bigint, moment timestamptz, has_readers boolean
) RETURNS SETOF distlock.waiters
LANGUAGE plpgsql AS $$
BEGIN
  IF has_readers THEN
    RETURN QUERY
      UPDATE distlock.waiters AS reader SET is_notified = true, expires_at = least(expires_at, moment + interval '500 ms')
      WHERE id = key_id AND permits = 0 AND expires_at > moment AND NOT is_notified
        AND NOT EXISTS (
          SELECT FROM distlock.leases AS lease
          WHERE lease.id = key_id AND lease.permit = 0 AND lease.expires_at > moment AND lease.owner <> releaser
        )
        AND NOT EXISTS (
          SELECT FROM distlock.waiters AS writer
          WHERE writer.id = key_id AND writer.permits > 0 AND writer.expires_at > moment
            AND (writer.waiting_since, writer.owner) < (reader.waiting_since, reader.owner)
        )
      RETURNING *;
    IF FOUND THEN
      RETURN;
    END IF;
  END IF;
  RETURN QUERY
    UPDATE distlock.waiters SET is_notified = true, expires_at = least(expires_at, moment + interval '500 ms')
    WHERE id = key_id AND owner = (
      SELECT waiter.owner FROM distlock.waiters AS waiter
      WHERE waiter.id = key_id AND waiter.expires_at > moment AND NOT waiter.is_notified AND waiter.permits > 0
        AND CASE
          -- The leases of a large semaphore are not read. If no permit is free after all, the waiter keeps its place.
          WHEN waiter.permits > 64 THEN freed_permit < waiter.permits
          -- Fewer leases exist than the waiter has permits. Unlike a count, this does not read all readers.
          ELSE NOT EXISTS (
            SELECT FROM distlock.leases AS lease
            WHERE lease.id = key_id AND lease.permit < waiter.permits AND lease.expires_at > moment
              AND lease.owner <> releaser
            OFFSET waiter.permits - 1
          )
        END
      ORDER BY waiter.waiting_since, waiter.owner
      LIMIT 1
    )
    RETURNING *;
END $$;

-- Ends the caller's lease, and returns whether the caller had one. `action` is `release`, `break`, or `keep`,
-- which keeps the key locked for `keep_ms`. After a lost reply, the caller may not know its permit, so only a reader's
-- `likely_permit` is reliable.
CREATE OR REPLACE FUNCTION distlock.end_lease_4(
  action text, key_id bytea, caller text, moment timestamptz, likely_permit bigint, keep_ms bigint
) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
  lease_permit bigint;
BEGIN
  IF starts_with(caller, 'readers ') THEN
    -- A break of all readers.
    PERFORM distlock.vacate_4(key_id, reader.permit, moment) FROM unnest(ARRAY(
      SELECT permit FROM distlock.leases AS lease
      WHERE id = key_id AND expires_at > moment AND distlock.holder_4(lease) = caller
    )) AS reader (permit);
    RETURN FOUND;
  END IF;
  SELECT permit INTO lease_permit FROM distlock.leases
  WHERE id = key_id AND permit = likely_permit
    AND owner = caller AND expires_at > moment AND NOT (is_released AND action = 'release');
  IF NOT FOUND AND likely_permit >= 0 THEN
    SELECT permit INTO lease_permit FROM distlock.leases
    WHERE id = key_id AND permit >= 0 AND owner = caller AND expires_at > moment AND NOT (is_released AND action = 'release');
  END IF;
  IF NOT FOUND THEN
    RETURN false;
  ELSIF action = 'keep' THEN
    -- A repeated request must not extend the time.
    UPDATE distlock.leases SET is_released = true, expires_at = moment + keep_ms * interval '1 ms'
    WHERE id = key_id AND permit = lease_permit AND NOT is_released;
  ELSE
    PERFORM distlock.vacate_4(key_id, lease_permit, moment);
  END IF;
  RETURN true;
END $$;

-- Renews the caller's lease, and returns its grant, or NULL if the caller has no lease.
CREATE OR REPLACE FUNCTION distlock.renew_4(
  key_id bytea, caller text, moment timestamptz, lease_ms bigint, lease_permit bigint, OUT renewed uuid
)
LANGUAGE plpgsql AS $$
BEGIN
  UPDATE distlock.leases SET expires_at = moment + lease_ms * interval '1 ms'
  WHERE id = key_id AND permit = lease_permit AND owner = caller AND expires_at > moment AND NOT is_released
  RETURNING grant_id INTO renewed;
END $$;

-- Ends the caller's lease as `end_lease_4` does, or removes the caller from the wait queue. Replies `yes` or `no`,
-- followed by a line `<channel> <owner>` for each waiter that the client has to wake.
CREATE OR REPLACE FUNCTION distlock.leave_4(
  action text, key_id bytea, caller text, moment timestamptz, lease_permit bigint, keep_ms bigint
) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  has_left boolean := distlock.end_lease_4(action, key_id, caller, moment, lease_permit, keep_ms);
  fewest_permits int;
  successors text;
BEGIN
  SELECT min(permits) INTO fewest_permits FROM distlock.waiters WHERE id = key_id;
  IF fewest_permits IS NOT NULL THEN
    DELETE FROM distlock.waiters WHERE id = key_id AND owner = caller;
    has_left := has_left OR FOUND;
    SELECT string_agg(format('%s%s %s', chr(10), channel, owner), '') INTO successors
    FROM distlock.notify_next_4(key_id, caller, lease_permit, moment, fewest_permits = 0);
  END IF;
  RETURN concat(CASE WHEN has_left THEN 'yes' ELSE 'no' END, successors);
END $$;

-- Deletes up to 1,000 expired rows from each table, and returns whether there may be more. It takes no advisory
-- lock, and skips locked rows, so it waits for nobody.
CREATE OR REPLACE FUNCTION distlock.sweep_4(moment timestamptz) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
  leases bigint;
  waiters bigint;
  completions bigint;
BEGIN
  -- The first two tables have no index on `expires_at`, because renewals update it. They are read sequentially.
  DELETE FROM distlock.leases WHERE ctid = ANY (ARRAY(
    SELECT ctid FROM distlock.leases WHERE expires_at <= moment LIMIT 1000 FOR UPDATE SKIP LOCKED
  ));
  GET DIAGNOSTICS leases = ROW_COUNT;
  DELETE FROM distlock.waiters WHERE ctid = ANY (ARRAY(
    SELECT ctid FROM distlock.waiters WHERE expires_at <= moment LIMIT 1000 FOR UPDATE SKIP LOCKED
  ));
  GET DIAGNOSTICS waiters = ROW_COUNT;
  DELETE FROM distlock.completions WHERE ctid = ANY (ARRAY(
    SELECT ctid FROM distlock.completions WHERE expires_at <= moment
    ORDER BY expires_at LIMIT 1000 FOR UPDATE SKIP LOCKED
  ));
  GET DIAGNOSTICS completions = ROW_COUNT;
  RETURN greatest(leases, waiters, completions) = 1000;
END $$;

-- Describes holders and completion records, for `inspect` and `list`. Nothing here writes or locks a row.

-- Returns whether a transaction or a subtransaction has neither committed nor rolled back.
CREATE OR REPLACE FUNCTION distlock.is_open_4(transaction_id xid) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  -- A row only stores the low 32 bits of an ID. The whole ID is the closest one to a recent ID.
  recent constant bigint := pg_snapshot_xmax(pg_current_snapshot())::text;
  distance constant int := (transaction_id::text::bigint - recent)::bit(32)::int;
BEGIN
  RETURN pg_xact_status(greatest(recent + distance, 0)::text::xid8) IS NOT DISTINCT FROM 'in progress';
EXCEPTION WHEN invalid_parameter_value THEN
  -- The ID has not been assigned yet.
  RETURN false;
END $$;

-- Names the open transactions that have checked a lease, given the `xmax` of its row. Each name is `backend <pid>`,
-- `prepared transaction <xid>` or `unknown backend`. Trying to lock the row would be simpler, but that is a write.
--
-- `xmax` is the ID of the row's last locker, or of a multixact if there were several. SQL cannot tell which, so both are
-- tried. The wrong one only gives a result if it happens to identify an open transaction that has checked another lease.
CREATE OR REPLACE FUNCTION distlock.checking_transactions_4(locker xid) RETURNS SETOF text
LANGUAGE plpgsql STRICT ROWS 1 SET search_path = pg_catalog, pg_temp SET jit = off AS $$
DECLARE
  leases constant oid := 'distlock.leases'::regclass;
  lockers xid[];
BEGIN
  IF locker = '0' THEN
    RETURN;
  END IF;
  lockers := ARRAY(SELECT locker WHERE distlock.is_open_4(locker));
  IF mxid_age(locker) BETWEEN 1 AND (SELECT mxid_age(relminmxid) FROM pg_class WHERE oid = leases) THEN
    lockers := lockers || ARRAY(
      SELECT xid FROM pg_get_multixact_members(locker) WHERE mode = 'keysh' AND distlock.is_open_4(xid)
    );
  END IF;
  IF cardinality(lockers) = 0 THEN
    RETURN;
  ELSIF pg_is_in_recovery() THEN
    RETURN NEXT 'unknown backend';
    RETURN;
  END IF;

  -- Unlike most of `pg_stat_activity`, `pg_locks` shows other roles' backends, and also prepared transactions.
  RETURN QUERY
    WITH transactions AS MATERIALIZED (
      SELECT
        pid,
        -- The transaction's own ID comes first, followed by those of its open savepoints.
        array_agg(transactionid ORDER BY age(transactionid) DESC)
          FILTER (WHERE locktype = 'transactionid' AND mode = 'ExclusiveLock') AS ids,
        -- The store also locks rows, but only to change them.
        bool_or(is_on_leases AND mode = 'RowShareLock')
          AND bool_or(is_on_leases AND mode = 'RowExclusiveLock') IS NOT TRUE AS has_checked
      FROM pg_locks, LATERAL (
        SELECT relation = leases AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
      ) AS target (is_on_leases)
      WHERE granted
      GROUP BY virtualtransaction, pid
    )
    SELECT DISTINCT CASE
      WHEN count(*) > 1 THEN 'unknown backend'
      ELSE min(coalesce('backend ' || pid, 'prepared transaction ' || ids[1]::text))
    END
    FROM unnest(lockers) AS locker_id JOIN transactions ON has_checked AND CASE
      WHEN EXISTS (SELECT FROM transactions WHERE locker_id = ANY (ids)) THEN locker_id = ANY (ids)
      -- The ID of a released savepoint is not in `pg_locks`. It belongs to one of the older transactions.
      ELSE age(ids[1]) > age(locker_id)
    END
    GROUP BY locker_id::text;
EXCEPTION WHEN insufficient_privilege THEN
  -- An administrator may have revoked access to `pg_locks`.
  RETURN QUERY SELECT 'unknown backend' WHERE cardinality(lockers) > 0;
END $$;

-- Returns the leases that keep others out, among those with `prefix` and with a primary key above `after_id` and
-- `after_permit`, up to `last_id` and `last_permit`. The reader with the longest lease stands for all readers.
-- `transactions` lists the open transactions that keep an ended lease of the permit.
CREATE OR REPLACE FUNCTION distlock.held_leases_4(
  after_id bytea, after_permit bigint, last_id bytea, last_permit bigint, prefix bytea, moment timestamptz
) RETURNS TABLE (lease distlock.leases, transactions text)
LANGUAGE plpgsql AS $$
BEGIN
  RETURN QUERY
    WITH candidates AS MATERIALIZED (
      SELECT
        leases AS candidate, id, greatest(permit, 0) AS permit, expires_at,
        CASE WHEN expires_at <= moment THEN xmax::text END AS locker
      FROM distlock.leases
      WHERE (id, permit) > (after_id, after_permit) AND (id, permit) <= (last_id, last_permit)
        AND substr(key, 1, length(prefix)) = prefix
    ), kept AS MATERIALIZED (
      -- One transaction can keep thousands of keys, and is only looked up once.
      SELECT locker, name
      FROM (SELECT DISTINCT locker FROM candidates) AS lockers, distlock.checking_transactions_4(locker::xid) AS name
    )
    SELECT (array_agg(candidate ORDER BY expires_at DESC))[1], string_agg(DISTINCT name, ',')
    FROM candidates LEFT JOIN kept USING (locker)
    WHERE locker IS NULL OR name IS NOT NULL
    GROUP BY id, permit;
END $$;

-- Returns `lease <permit> <remaining ms> <held ms> <waiters> <longest wait ms> <permits> <readers> <transactions>
-- <owner>`. The time held is only given for a former waiter, whose owner token is older than its lease. The wait queue
-- goes with permit 0. The other arguments come from `held_leases_4`, and spaces in `transactions` become underscores.
CREATE OR REPLACE FUNCTION distlock.describe_lease_4(lease distlock.leases, transactions text, moment timestamptz)
RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  reader_count bigint;
  waiter_count bigint;
  first_arrival timestamptz;
  first_permits int;
BEGIN
  IF lease.permit < 0 THEN
    SELECT count(*) INTO reader_count FROM distlock.leases WHERE id = lease.id AND permit < 0 AND expires_at > moment;
  END IF;
  IF lease.permit <= 0 THEN
    SELECT count(*), min(waiting_since), (array_agg(permits ORDER BY waiting_since))[1]
    INTO waiter_count, first_arrival, first_permits
    FROM distlock.waiters WHERE id = lease.id AND expires_at > moment;
  END IF;
  RETURN format(
    'lease %s %s %s %s %s %s %s %s %s',
    greatest(lease.permit, 0),
    CASE WHEN lease.expires_at > moment THEN distlock.millis_4(lease.expires_at - moment) END,
    CASE WHEN lease.was_queued AND lease.permit >= 0 THEN distlock.millis_4(moment - lease.acquired_at) END,
    waiter_count,
    distlock.millis_4(moment - first_arrival),
    nullif(first_permits, 0),
    reader_count,
    replace(transactions, ' ', '_'),
    distlock.holder_4(lease)
  );
END $$;

-- Returns `record <remaining ms> <owner>`.
CREATE OR REPLACE FUNCTION distlock.describe_record_4(remaining interval, record_owner text) RETURNS text
LANGUAGE sql STABLE AS $$
  SELECT format('record %s %s', distlock.millis_4(remaining), record_owner)
$$;

-- Returns the time until `expiry`. Lookups of completion records compare this instead of the column. Otherwise a plan
-- that was made while the table was almost empty would use the sweep's index, and read every live record.
CREATE OR REPLACE FUNCTION distlock.time_left_4(expiry timestamptz, moment timestamptz) RETURNS interval
LANGUAGE sql IMMUTABLE AS $$
  SELECT expiry - moment
$$;

-- Describes the holder of a permit. Permit 0 of a free key shows its completion record. Otherwise replies `no`.
CREATE OR REPLACE FUNCTION distlock.inspect_4(key_id bytea, lease_permit bigint, moment timestamptz, OUT reply text)
LANGUAGE plpgsql AS $$
BEGIN
  SELECT distlock.describe_lease_4(lease, transactions, moment) INTO reply
  FROM distlock.held_leases_4(
    -- Permit 0 includes the readers.
    key_id, CASE WHEN lease_permit = 0 THEN -9223372036854775807 ELSE lease_permit - 1 END, key_id, lease_permit, '', moment
  );
  IF NOT FOUND AND lease_permit = 0 THEN
    SELECT distlock.describe_record_4(expires_at - moment, owner) INTO reply FROM distlock.completions
    WHERE id = key_id AND distlock.time_left_4(expires_at, moment) > '0'
    ORDER BY distlock.time_left_4(expires_at, moment) DESC LIMIT 1;
  END IF;
  reply := coalesce(reply, 'no');
END $$;

-- Lists one page of leases or completion records, from the rows above `after_id` and `after_permit`. A page reads about
-- 200 rows whatever the prefix is, so that it never delays a renewal for long.
--
-- Replies `page <last hash> <last permit>`, with no hash on the last page, and then a line `<key> <description>` for
-- each match.
CREATE OR REPLACE FUNCTION distlock.list_4(lists_records boolean, prefix bytea, after_id bytea, after_permit bigint)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET jit = off
SET lock_timeout = '1s'
AS $$
DECLARE
  moment constant timestamptz := clock_timestamp();
  above_all constant bytea := decode(repeat('ff', 33), 'hex');
  last_id bytea;
  last_permit bigint;
  lines text;
BEGIN
  IF lists_records THEN
    SELECT id INTO last_id FROM distlock.completions WHERE id > after_id ORDER BY id OFFSET 200 LIMIT 1;
    SELECT string_agg(
      format(E'\n%s %s', encode(key, 'hex'), distlock.describe_record_4(expires_at - moment, owner)), ''
    ) INTO lines
    FROM distlock.completions
    WHERE id > after_id AND id <= coalesce(last_id, above_all) AND distlock.time_left_4(expires_at, moment) > '0'
      AND substr(key, 1, length(prefix)) = prefix;
  ELSE
    -- A page can end within a semaphore, but not within the readers of a key.
    SELECT id, greatest(permit, 0) INTO last_id, last_permit FROM distlock.leases
    WHERE (id, permit) > (after_id, after_permit) ORDER BY id, permit OFFSET 200 LIMIT 1;
    SELECT string_agg(
      format(E'\n%s %s', encode((lease).key, 'hex'), distlock.describe_lease_4(lease, transactions, moment)), ''
    ) INTO lines
    FROM distlock.held_leases_4(after_id, after_permit, coalesce(last_id, above_all), coalesce(last_permit, 0), prefix, moment);
  END IF;
  RETURN format('page %s %s%s', encode(last_id, 'hex'), last_permit, lines);
END $$;

-- Describes the user's transactions after their check, and reads and writes the completion records of `once`.

-- Describes this run of the server, as `<history>;<start>;<is synchronous>`. `ServerRun` in the client parses it.
--
-- The history changes with a failover, which can lose any commit. The start changes with a restart, which can lose
-- asynchronous commits, and with the recovery after one backend has crashed, which only changes its second word. The
-- last part is `t` if a commit of the caller would wait for the disk.
CREATE OR REPLACE FUNCTION distlock.server_run_4() RETURNS text
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  started text := extract(epoch FROM pg_postmaster_start_time());
  history text;
BEGIN
  BEGIN
    started := format('%s %s', started, pg_last_wal_replay_lsn());
    -- The name of a WAL file starts with its timeline.
    history := format('%s %s', (pg_control_system()).system_identifier, left(pg_walfile_name(pg_current_wal_lsn()), 8));
  EXCEPTION WHEN feature_not_supported OR insufficient_privilege OR object_not_in_prerequisite_state THEN
    -- A hosted service may not offer these functions. Every restart then counts as a failover.
    history := started;
  END;
  RETURN format('%s;%s;%s', history, started, current_setting('synchronous_commit') <> 'off');
END $$;

-- Returns whether the ticket has just been checked by the transaction itself, and not by one of its savepoints. A check
-- leaves its own ID in the lease's row. If another transaction uses that row too, the result is false.
CREATE OR REPLACE FUNCTION distlock.is_top_level_4(ticket text) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
DECLARE
  first_key constant text := ltrim(split_part(split_part(ticket, ',', 4), ':', 1), '+?!-');
BEGIN
  RETURN EXISTS (
    SELECT FROM distlock.leases
    WHERE id = sha256(decode(first_key, 'hex')) AND xmax::text::bigint = pg_current_xact_id()::text::bigint % 4294967296
  );
END $$;

-- Returns the grants of the leases that `distlock.check` has just skipped, separated by commas. These are the leases
-- with the mark `?` that the transaction's snapshot cannot see.
CREATE OR REPLACE FUNCTION distlock.skipped_grants_4(ticket text) RETURNS text
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
BEGIN
  IF strpos(ticket, '?') = 0 OR current_setting('transaction_isolation') NOT IN ('repeatable read', 'serializable') THEN
    RETURN '';
  END IF;
  RETURN array_to_string(ARRAY(
    SELECT split_part(part, ':', 2) FROM unnest(string_to_array(ticket, ',')) AS part
    WHERE CASE WHEN starts_with(part, '?') THEN NOT EXISTS (
      SELECT FROM distlock.leases
      WHERE id = sha256(decode(ltrim(split_part(part, ':', 1), '?'), 'hex')) AND grant_id = split_part(part, ':', 2)::uuid
    ) END
  ), ',');
END $$;

-- Reads the key's completion record. Replies as `describe_record_4` does, or `no`.
CREATE OR REPLACE FUNCTION distlock.read_record_4(key_id bytea, moment timestamptz, OUT reply text, OUT stored bytea)
LANGUAGE plpgsql AS $$
BEGIN
  SELECT distlock.describe_record_4(expires_at - moment, owner), result INTO reply, stored
  FROM distlock.completions WHERE id = key_id AND distlock.time_left_4(expires_at, moment) > '0'
  ORDER BY distlock.time_left_4(expires_at, moment) DESC LIMIT 1;
  reply := coalesce(reply, 'no');
END $$;

-- Stores the completion record of a lease, unless the work may not have been committed. `expected_run` is what
-- `server_run_4` must still start with, or NULL if the work does not depend on this database.
--
-- Replies `yes`, `in_transaction` or `restarted`, or `before_commit` if it has stored the record while a transaction
-- that has checked the lease is open.
CREATE OR REPLACE FUNCTION distlock.create_record_4(
  key_id bytea, lock_key bytea, caller text, moment timestamptz, lease_grant uuid, window_ms bigint, payload bytea,
  expected_run text
) RETURNS text
LANGUAGE plpgsql AS $$
BEGIN
  -- `distlock.done` holds this lock until its transaction ends. That transaction decides, and nobody waits for it.
  IF NOT pg_try_advisory_xact_lock(uuid_hash_extended(lease_grant, 0)) THEN
    RETURN 'in_transaction';
  END IF;
  IF expected_run IS NOT NULL AND NOT starts_with(distlock.server_run_4(), expected_run)
    AND NOT EXISTS (SELECT FROM distlock.completions WHERE id = key_id AND owner = caller)
  THEN
    RETURN 'restarted';
  END IF;
  -- The record keeps the lease's grant, so that the primary key rejects another `distlock.done` with the same ticket.
  DELETE FROM distlock.completions WHERE id = key_id;
  INSERT INTO distlock.completions (expires_at, grant_id, id, key, owner, result)
  VALUES (moment + window_ms * interval '1 ms', lease_grant, key_id, lock_key, caller, payload);
  -- `distlock.check` keeps the lease's row locked until its transaction ends.
  PERFORM FROM distlock.leases WHERE id = key_id AND grant_id = lease_grant FOR UPDATE SKIP LOCKED;
  RETURN CASE WHEN FOUND THEN 'yes' ELSE 'before_commit' END;
END $$;

-- Looks for the record that the caller's transaction has committed, and sets its result to `payload` unless that is
-- NULL. Never creates a record. Replies `missing`, `in_transaction` if that transaction is still open, `same`, or
-- `changed` with the result that was replaced.
CREATE OR REPLACE FUNCTION distlock.correct_record_4(
  key_id bytea, caller text, payload bytea, OUT reply text, OUT replaced bytea
)
LANGUAGE plpgsql AS $$
BEGIN
  SELECT CASE WHEN result <> payload THEN result END INTO replaced
  FROM distlock.completions WHERE id = key_id AND owner = caller;
  IF NOT FOUND THEN
    reply := CASE
      WHEN NOT pg_try_advisory_xact_lock((
        SELECT uuid_hash_extended(grant_id, 0) FROM distlock.leases WHERE id = key_id AND owner = caller LIMIT 1
      )) THEN 'in_transaction'
      ELSE 'missing'
    END;
  ELSIF replaced IS NULL THEN
    reply := 'same';
  ELSE
    UPDATE distlock.completions SET result = payload WHERE id = key_id AND owner = caller;
    reply := 'changed';
  END IF;
END $$;

-- Runs the client's requests: a batch of operations in one transaction, or a single acquire or release.

-- Runs one operation of a batch. An argument is NULL if the action does not use it.
--
-- `stored` is a result from a completion record. `must_flush` is whether a crash must not undo the operation. An undone
-- release only keeps the key locked for longer, but after an undone grant or renewal, a second holder can get the key.
CREATE OR REPLACE FUNCTION distlock.step_4(
  action text,
  -- The SHA-256 hash of `lock_key`.
  key_id bytea,
  lock_key bytea,
  -- The owner token of the lease, the waiter or the record.
  caller text,
  -- How long the lease lasts from now.
  lease_ms bigint,
  -- How many holders the caller allows.
  permit_count bigint,
  -- The `permit` column of the lease, if the caller knows it. Only a reader knows it before the grant.
  lease_permit bigint,
  is_fenced boolean,
  -- How long the caller has waited. The caller joins the wait queue if this is set.
  waited_us bigint,
  -- How long the completion record lasts from now.
  window_ms bigint,
  -- The result for the completion record.
  payload bytea,
  -- What `server_run_4` must start with, or else the work may be lost.
  expected_run text,
  -- Whether to release the lease after the action on its record.
  must_release boolean,
  -- The channel that the caller's process listens on.
  own_channel text,
  OUT reply text, OUT stored bytea, OUT must_flush boolean
)
LANGUAGE plpgsql AS $$
DECLARE
  -- Not `now()`, which is behind by the time spent waiting for locks.
  moment constant timestamptz := clock_timestamp();
  lease_grant uuid;
  is_free boolean;
BEGIN
  CASE action
    WHEN 'renew' THEN
      must_flush := distlock.renew_4(key_id, caller, moment, lease_ms, lease_permit) IS NOT NULL;
      reply := CASE WHEN must_flush THEN 'yes' ELSE 'no' END;

    WHEN 'acquire', 'acquire_again' THEN
      IF permit_count <= 64 THEN
        reply := distlock.take_permit_4(
          key_id, lock_key, caller, moment, lease_ms, permit_count, lease_permit, is_fenced, waited_us, own_channel
        );
      ELSE
        reply := coalesce(
          -- A request whose reply was lost may have been granted any permit, so its repetition must read all leases.
          CASE WHEN action = 'acquire' AND NOT is_fenced THEN
            distlock.guess_permit_4(key_id, lock_key, caller, moment, lease_ms, permit_count, waited_us)
          END,
          distlock.take_any_permit_4(key_id, lock_key, caller, moment, lease_ms, permit_count, is_fenced, waited_us, own_channel)
        );
      END IF;
      must_flush := starts_with(reply, 'granted');

    WHEN 'acquire_unless_done' THEN
      -- A transaction that has called `distlock.done` keeps its lease until it ends. So once the key has no other lease,
      -- every earlier record is committed, and the next statement sees it. With a lease, this only reads the record.
      is_free := NOT EXISTS (SELECT FROM distlock.leases WHERE id = key_id AND owner <> caller);
      SELECT * INTO reply, stored FROM distlock.read_record_4(key_id, moment);
      IF is_free AND reply = 'no' THEN
        reply := distlock.take_permit_4(key_id, lock_key, caller, moment, lease_ms, 1, NULL, false, NULL, NULL);
        must_flush := starts_with(reply, 'granted');
      END IF;

    WHEN 'release', 'keep', 'break' THEN
      reply := distlock.leave_4(action, key_id, caller, moment, lease_permit, lease_ms);
      must_flush := action = 'break';

    WHEN 'read_record' THEN
      SELECT * INTO reply, stored FROM distlock.read_record_4(key_id, moment);

    WHEN 'create_record' THEN
      lease_grant := distlock.renew_4(key_id, caller, moment, lease_ms, lease_permit);
      IF lease_grant IS NULL THEN
        -- An earlier request may have stored the record and released the key, without the standby's confirmation. The
        -- client reads that record next, and must only get there once the record is safe.
        UPDATE distlock.completions SET result = result WHERE id = key_id AND owner = caller;
        must_flush := FOUND;
        reply := 'no';
        RETURN;
      END IF;
      reply := distlock.create_record_4(key_id, lock_key, caller, moment, lease_grant, window_ms, payload, expected_run);
      must_flush := true;

    WHEN 'correct_record' THEN
      SELECT * INTO reply, stored FROM distlock.correct_record_4(key_id, caller, payload);
      must_flush := reply = 'changed';

    WHEN 'forget' THEN
      DELETE FROM distlock.completions
      WHERE id = key_id AND owner = caller AND distlock.time_left_4(expires_at, moment) > '0';
      must_flush := FOUND;
      reply := CASE WHEN FOUND THEN 'yes' ELSE 'no' END;

    WHEN 'read_grant' THEN
      -- As in `distlock.check`, an expired lease counts, because nobody else has held the key yet.
      SELECT format('%s %s', grant_id, distlock.server_run_4()) INTO reply FROM distlock.leases
      WHERE id = key_id AND permit = lease_permit AND NOT is_released;
      reply := coalesce(reply, 'no');

    WHEN 'inspect' THEN
      reply := distlock.inspect_4(key_id, lease_permit, moment);

    WHEN 'sweep' THEN
      reply := CASE WHEN distlock.sweep_4(moment) THEN 'yes' ELSE 'no' END;
  END CASE;
  IF must_release THEN
    reply := reply || ' ' || distlock.leave_4('release', key_id, caller, moment, lease_permit, NULL);
  END IF;
END $$;

-- The next three routines do the work of `step_4` for many operations in one statement, which costs the server a third
-- as much. They only take the simple cases, and return the positions of those in the batch. An acquire or a release
-- must be the first operation for its key, so that it overtakes none. `wanted` has the keys that have waiters.
--
-- They look rows up with scalar subqueries, because a join that was planned for empty tables could read a whole index.

-- Grants the keys that nobody holds or waits for.
CREATE OR REPLACE FUNCTION distlock.grant_free_keys_4(
  actions text[], key_ids bytea[], lock_keys bytea[], callers text[], leases_ms bigint[], permit_counts bigint[],
  lease_permits bigint[], are_fenced boolean[], are_first boolean[], wanted bytea[], moment timestamptz
) RETURNS TABLE (at bigint, reply text)
LANGUAGE plpgsql AS $$
BEGIN
  RETURN QUERY
    WITH free AS MATERIALIZED (
      SELECT *, gen_random_uuid() AS new_grant
      FROM unnest(actions, key_ids, lock_keys, callers, leases_ms, permit_counts)
        WITH ORDINALITY AS operation (action, key_id, lock_key, caller, lease_ms, permit_count, i)
      WHERE action = 'acquire' AND are_first[i] AND lease_permits[i] IS NULL AND are_fenced[i] IS NOT TRUE AND key_id <> ALL (wanted)
        AND (SELECT true FROM distlock.leases WHERE id = key_id LIMIT 1) IS NULL
    ), inserted AS (
      INSERT INTO distlock.leases (acquired_at, expires_at, ttl_ms, grant_id, permit, is_released, was_queued, id, key, owner)
      SELECT moment, moment + lease_ms * interval '1 ms', lease_ms, new_grant, 0, false, false, key_id, lock_key, caller
      FROM free
    )
    SELECT i, concat('granted 0 ', permit_count - 1, ' ', new_grant) FROM free;
END $$;

-- Releases the leases that nobody waits for, and that no transaction has checked.
CREATE OR REPLACE FUNCTION distlock.release_unwanted_keys_4(
  actions text[], key_ids bytea[], callers text[], lease_permits bigint[], are_first boolean[], wanted bytea[],
  moment timestamptz
) RETURNS TABLE (at bigint, reply text)
LANGUAGE plpgsql AS $$
DECLARE
  found_rows tid[] := ARRAY(
    SELECT CASE
      WHEN action = 'release' AND are_first[i] AND key_id <> ALL (wanted) THEN (
        SELECT ctid FROM distlock.leases
        WHERE id = key_id AND permit = lease_permit AND owner = caller AND expires_at > moment AND NOT is_released
        FOR UPDATE SKIP LOCKED
      )
    END
    FROM unnest(actions, key_ids, callers, lease_permits)
      WITH ORDINALITY AS operation (action, key_id, caller, lease_permit, i)
  );
BEGIN
  DELETE FROM distlock.leases WHERE ctid = ANY (found_rows);
  RETURN QUERY
    SELECT i, 'yes' FROM unnest(found_rows) WITH ORDINALITY AS deleted (found_row, i) WHERE found_row IS NOT NULL;
END $$;

-- Renews the leases that are still held.
CREATE OR REPLACE FUNCTION distlock.renew_held_keys_4(
  actions text[], key_ids bytea[], callers text[], leases_ms bigint[], lease_permits bigint[], moment timestamptz
) RETURNS TABLE (at bigint, reply text)
LANGUAGE plpgsql AS $$
BEGIN
  RETURN QUERY
    UPDATE distlock.leases AS lease SET expires_at = moment + lease_ms * interval '1 ms'
    FROM unnest(actions, key_ids, callers, leases_ms, lease_permits)
      WITH ORDINALITY AS operation (action, key_id, caller, lease_ms, lease_permit, i)
    WHERE action = 'renew' AND lease.ctid = (
      SELECT ctid FROM distlock.leases
      WHERE id = key_id AND permit = lease_permit AND owner = caller AND expires_at > moment AND NOT is_released
    )
    RETURNING i, 'yes';
END $$;

-- Makes the current transaction wait for the disk, and for the synchronous standby unless the default is `local`. If that
-- wait is cancelled, the server reports success with a warning, so the client must get warnings.
CREATE OR REPLACE FUNCTION distlock.require_flush_4() RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
  IF current_setting('synchronous_commit') = 'off' THEN
    PERFORM set_config('synchronous_commit', 'on', true);
  END IF;
  IF current_setting('client_min_messages') = 'error' THEN
    PERFORM set_config('client_min_messages', 'warning', true);
  END IF;
END $$;

-- Runs a batch of operations, those for each key in order. Each array has one argument of `step_4` for all operations.
-- `results` has the `stored` of each operation. The client computes two more arguments, which is much cheaper there:
-- `slots` has the slots of all operations with a caller in ascending order, and `are_first` is whether an operation is
-- the first for its key.
--
-- A batch fails if it has to wait long for one key, as behind another process's slow commit. The client then sends it
-- again with `isolates`, which is slower, and skips just that key. The reply is `blocked_rows` if the key's slot was free
-- but a row was locked, and otherwise `blocked`. With `isolates`, `slots` has at most one slot, and the batch waits for
-- no other.
--
-- The tables are tiny when the plans are made, so sequential scans are disabled. Bitmap scans are too, because
-- they do not mark the index entries of deleted rows as dead.
CREATE OR REPLACE FUNCTION distlock.apply_4(
  actions text[], key_ids bytea[], lock_keys bytea[], callers text[], leases_ms bigint[], permit_counts bigint[],
  lease_permits bigint[], are_fenced boolean[], waits_us bigint[], windows_ms bigint[], payloads bytea[],
  expected_runs text[], must_release boolean[], own_channel text, isolates boolean, slots int[], are_first boolean[],
  OUT replies text[], OUT results bytea[]
)
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET jit = off
SET plan_cache_mode = force_generic_plan
SET lock_timeout = '100ms'
AS $$
DECLARE
  moment timestamptz;
  wanted bytea[];
  simple record;
  i int;
  step record;
  blocked_ids bytea[] := '{}';
  has_slot boolean;
  result_bytes bigint := 0;
  must_stop boolean := false;
  must_flush boolean := false;
BEGIN
  replies := array_fill(NULL::text, ARRAY[cardinality(actions)]);
  results := array_fill(NULL::bytea, ARRAY[cardinality(actions)]);

  -- Only one batch at a time changes a slot, and a user's transaction never takes these locks. Each later statement takes
  -- a new snapshot, so it sees what the slot's previous batch has committed. An operation without a caller only reads.
  IF isolates THEN
    -- The slot of a busy key is never free, so a batch only gets it by waiting in the lock's queue. This batch holds no
    -- other slot yet, so it cannot deadlock here.
    BEGIN
      PERFORM pg_advisory_xact_lock(1684824939, unnest(slots));
    EXCEPTION WHEN lock_not_available THEN
      -- The loop below replies `blocked`.
    END;
    PERFORM set_config('lock_timeout', '1ms', true);
    moment := clock_timestamp();
  ELSE
    -- Batches that wait all lock their slots in ascending order, so they cannot deadlock.
    PERFORM pg_advisory_xact_lock(1684824939, unnest(slots));
    moment := clock_timestamp();
    IF actions && '{acquire,release}' THEN
      wanted := ARRAY(SELECT id FROM distlock.waiters WHERE id = ANY (key_ids));
    END IF;
    IF 'acquire' = ANY (actions) THEN
      FOR simple IN SELECT * FROM distlock.grant_free_keys_4(
        actions, key_ids, lock_keys, callers, leases_ms, permit_counts, lease_permits, are_fenced, are_first, wanted, moment
      ) LOOP
        replies[simple.at] := simple.reply;
      END LOOP;
      must_flush := FOUND;
    END IF;
    IF 'release' = ANY (actions) THEN
      FOR simple IN SELECT * FROM distlock.release_unwanted_keys_4(
        actions, key_ids, callers, lease_permits, are_first, wanted, moment
      ) LOOP
        replies[simple.at] := simple.reply;
      END LOOP;
    END IF;
    IF 'renew' = ANY (actions) THEN
      FOR simple IN SELECT * FROM distlock.renew_held_keys_4(actions, key_ids, callers, leases_ms, lease_permits, moment) LOOP
        replies[simple.at] := simple.reply;
      END LOOP;
      must_flush := must_flush OR FOUND;
    END IF;
  END IF;

  FOREACH i IN ARRAY array_positions(replies, NULL) LOOP
    IF key_ids[i] = ANY (blocked_ids) THEN
      replies[i] := 'blocked';
      CONTINUE;
    ELSIF must_stop THEN
      replies[i] := 'later';
      CONTINUE;
    ELSIF isolates THEN
      -- A block with an exception handler is a subtransaction, which is why other batches do without.
      BEGIN
        has_slot := false;
        PERFORM pg_advisory_xact_lock(1684824939, distlock.slot_4(key_ids[i])) WHERE callers[i] IS NOT NULL;
        has_slot := true;
        step := distlock.step_4(
          actions[i], key_ids[i], lock_keys[i], callers[i], leases_ms[i], permit_counts[i], lease_permits[i],
          are_fenced[i], waits_us[i], windows_ms[i], payloads[i], expected_runs[i], must_release[i], own_channel
        );
      EXCEPTION WHEN lock_not_available THEN
        blocked_ids := blocked_ids || key_ids[i];
        replies[i] := CASE WHEN has_slot THEN 'blocked_rows' ELSE 'blocked' END;
        CONTINUE;
      END;
    ELSE
      step := distlock.step_4(
        actions[i], key_ids[i], lock_keys[i], callers[i], leases_ms[i], permit_counts[i], lease_permits[i],
        are_fenced[i], waits_us[i], windows_ms[i], payloads[i], expected_runs[i], must_release[i], own_channel
      );
    END IF;
    replies[i] := step.reply;
    results[i] := step.stored;
    result_bytes := result_bytes + coalesce(length(step.stored), 0);
    -- A large reply would delay the next batch of renewals, and so would many reads of a full semaphore. The client
    -- sends the rest again.
    must_stop := result_bytes > 262144 OR (permit_counts[i] > 64 AND clock_timestamp() > moment + interval '50 ms');
    must_flush := must_flush OR step.must_flush IS TRUE;
  END LOOP;

  IF must_flush THEN
    PERFORM distlock.require_flush_4();
  ELSE
    PERFORM set_config('synchronous_commit', 'off', true);
  END IF;
END $$;

-- Runs a batch with `apply_4`, and commits, so the server holds no lock while it waits for a client that has stalled.
-- It leaves no state in the session, so it works through a pooler in transaction mode.
CREATE OR REPLACE PROCEDURE distlock.run_4(
  actions text[], key_ids bytea[], lock_keys bytea[], callers text[], leases_ms bigint[], permit_counts bigint[],
  lease_permits bigint[], are_fenced boolean[], waits_us bigint[], windows_ms bigint[], payloads bytea[],
  expected_runs text[], must_release boolean[], own_channel text, isolates boolean, slots int[], are_first boolean[],
  INOUT replies text[], INOUT results bytea[], INOUT server_run text
)
LANGUAGE plpgsql AS $$
DECLARE
  outcome record;
BEGIN
  IF pg_catalog.current_setting('transaction_read_only') = 'on' THEN
    -- Reject reads too, because a standby may not have the latest completion records.
    RAISE 'distlock: the server is read-only' USING ERRCODE = '25006';
  ELSIF pg_catalog.current_setting('transaction_isolation') <> 'read committed' THEN
    COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  END IF;
  -- Only a call with `once` needs the run, and such a call starts by reading its record. This comes first, because the
  -- batch changes `synchronous_commit`.
  IF NOT actions OPERATOR(pg_catalog.<@) '{acquire,release}' THEN
    server_run := distlock.server_run_4();
  END IF;
  outcome := distlock.apply_4(
    actions, key_ids, lock_keys, callers, leases_ms, permit_counts, lease_permits, are_fenced, waits_us, windows_ms,
    payloads, expected_runs, must_release, own_channel, isolates, slots, are_first
  );
  replies := outcome.replies;
  results := outcome.results;
  COMMIT;
END $$;

-- The next two routines run one operation at less than half the cost of a batch. They reply as `step_4` does, or with
-- NULL if the isolation level is not READ COMMITTED. `slot` is the key's slot.
--
-- PL/pgSQL prepares each expression again in every transaction, so each line has a price here. But the slot's lock cannot
-- be part of the statement that writes: that statement's snapshot would be older than the lock.

CREATE OR REPLACE FUNCTION distlock.acquire_alone_4(
  key_id bytea, slot int, lock_key bytea, caller text, lease_ms bigint, permit_count bigint, is_fenced boolean,
  waited_us bigint, own_channel text
) RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
SET lock_timeout = '100ms'
AS $$
DECLARE
  moment timestamptz;
  new_grant uuid := gen_random_uuid();
  reply text;
BEGIN
  -- The second condition takes the lock, and is never true. A `PERFORM` would start the executor.
  IF current_setting('transaction_isolation') <> 'read committed' OR pg_advisory_xact_lock(1684824939, slot) IS NULL THEN
    RETURN NULL;
  ELSIF current_setting('synchronous_commit') = 'off' OR current_setting('client_min_messages') = 'error' THEN
    PERFORM distlock.require_flush_4();
  END IF;
  moment := clock_timestamp();
  INSERT INTO distlock.leases (acquired_at, expires_at, ttl_ms, grant_id, permit, is_released, was_queued, id, key, owner)
  SELECT moment, moment + lease_ms * interval '1 ms', lease_ms, new_grant, 0, false, false, key_id, lock_key, caller
  WHERE NOT is_fenced
    AND NOT EXISTS (SELECT FROM distlock.leases WHERE id = key_id)
    AND NOT EXISTS (SELECT FROM distlock.waiters WHERE id = key_id);
  IF FOUND THEN
    RETURN concat('granted 0 ', permit_count - 1, ' ', new_grant);
  END IF;
  -- The usual hand-over: the key is free, and the caller is the first in its queue.
  IF waited_us IS NOT NULL AND NOT is_fenced THEN
    WITH dequeued AS (
      DELETE FROM distlock.waiters
      WHERE id = key_id AND owner = caller AND NOT EXISTS (SELECT FROM distlock.leases WHERE id = key_id)
        AND caller = (
          SELECT owner FROM distlock.waiters WHERE id = key_id AND expires_at > moment ORDER BY waiting_since, owner LIMIT 1
        )
      RETURNING true
    )
    INSERT INTO distlock.leases (acquired_at, expires_at, ttl_ms, grant_id, permit, is_released, was_queued, id, key, owner)
    SELECT moment, moment + lease_ms * interval '1 ms', lease_ms, new_grant, 0, false, true, key_id, lock_key, caller
    FROM dequeued;
    IF FOUND THEN
      RETURN concat('granted 0 ', permit_count - 1, ' ', new_grant);
    END IF;
  END IF;
  IF permit_count <= 64 THEN
    reply := distlock.take_permit_4(
      key_id, lock_key, caller, moment, lease_ms, permit_count, NULL, is_fenced, waited_us, own_channel
    );
  ELSE
    reply := coalesce(
      CASE WHEN NOT is_fenced THEN distlock.guess_permit_4(key_id, lock_key, caller, moment, lease_ms, permit_count, waited_us) END,
      distlock.take_any_permit_4(key_id, lock_key, caller, moment, lease_ms, permit_count, is_fenced, waited_us, own_channel)
    );
  END IF;
  IF starts_with(reply, 'busy') THEN
    PERFORM set_config('synchronous_commit', 'off', true);
  END IF;
  RETURN reply;
END $$;

-- This commit does not wait for the disk, so it can notify the waiters of other processes itself.
CREATE OR REPLACE FUNCTION distlock.release_alone_4(
  key_id bytea, slot int, caller text, lease_permit bigint, own_channel text
) RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
AS $$
DECLARE
  has_waiters boolean;
  successor record;
  reply text;
BEGIN
  -- All but the first condition are only there for their effects. Unlike a `SET` clause, this timeout also covers the
  -- commit, which needs a server-wide lock after NOTIFY.
  IF current_setting('transaction_isolation') <> 'read committed' OR set_config('lock_timeout', '100ms', true) IS NULL
    OR pg_advisory_xact_lock(1684824939, slot) IS NULL OR set_config('synchronous_commit', 'off', true) IS NULL
  THEN
    RETURN NULL;
  END IF;
  DELETE FROM distlock.leases WHERE ctid = (
    SELECT ctid FROM distlock.leases
    WHERE id = key_id AND permit = lease_permit AND owner = caller AND expires_at > clock_timestamp() AND NOT is_released
    FOR UPDATE SKIP LOCKED
  )
  RETURNING EXISTS (SELECT FROM distlock.waiters WHERE id = key_id) INTO has_waiters;
  IF NOT has_waiters THEN
    RETURN 'yes';
  ELSIF NOT FOUND THEN
    -- The lease is checked or lost, or the caller is a waiter that gives up.
    RETURN distlock.leave_4('release', key_id, caller, clock_timestamp(), lease_permit, NULL);
  END IF;
  reply := 'yes';
  FOR successor IN
    SELECT channel, owner FROM distlock.notify_next_4(
      key_id, caller, lease_permit, clock_timestamp(),
      EXISTS (SELECT FROM distlock.waiters WHERE id = key_id AND permits = 0)
    )
  LOOP
    IF successor.channel <> coalesce(own_channel, '') THEN
      PERFORM pg_notify(successor.channel, successor.owner);
    ELSE
      reply := concat(reply, chr(10), successor.channel, ' ', successor.owner);
    END IF;
  END LOOP;
  RETURN reply;
END $$;

-- Wakes the waiters of other processes. This is not part of their batch, because a commit with NOTIFY holds a
-- server-wide lock and so must not wait for the disk, and because a failure here must not fail the batch.
CREATE OR REPLACE FUNCTION distlock.notify_4(channels text[], waiters text[]) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  PERFORM set_config('synchronous_commit', 'off', true), set_config('lock_timeout', '500ms', true);
  PERFORM pg_notify(channel, waiter) FROM unnest(channels, waiters) AS notification (channel, waiter);
END $$;

-- The `holders` view, and the functions that only it calls.

-- Returns a key as text. NUL, invalid UTF-8 and characters that the database's encoding lacks become octal escapes.
CREATE OR REPLACE FUNCTION distlock.key_text_4(lock_key bytea) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  -- One character of UTF-8 in hexadecimal: a leading byte and its continuation bytes, or any other byte.
  one_character constant text := '[c-f].(?:[89ab].)*|..';
BEGIN
  RETURN convert_from(lock_key, 'UTF8');
EXCEPTION WHEN character_not_in_repertoire OR untranslatable_character THEN
  IF encode(lock_key, 'hex') ~ format('^(?:%s)$', one_character) THEN
    RETURN encode(lock_key, 'escape');
  END IF;
  RETURN (
    SELECT string_agg(distlock.key_text_4(decode(hex[1], 'hex')), '' ORDER BY place)
    FROM regexp_matches(encode(lock_key, 'hex'), one_character, 'g') WITH ORDINALITY AS characters (hex, place)
  );
END $$;

-- Counts a key's waiters, or returns NULL on a standby. The view cannot name the table itself, because a standby
-- refuses to plan a query with an unlogged table. Like a view, the function reads the table as its owner.
CREATE OR REPLACE FUNCTION distlock.count_waiters_4(key_id bytea) RETURNS bigint
LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
BEGIN
  IF pg_is_in_recovery() THEN
    RETURN NULL;
  END IF;
  RETURN (SELECT count(*) FROM distlock.waiters WHERE id = key_id AND expires_at > statement_timestamp());
END $$;

DO $view$
DECLARE
  original_timeout constant text := pg_catalog.current_setting('lock_timeout');
BEGIN
  IF EXISTS (
    SELECT FROM pg_catalog.pg_proc
    WHERE pronamespace = 'distlock'::pg_catalog.regnamespace AND proname ~ '^run_[0-9]+$' AND proname > 'run_4'
  ) THEN
    RETURN;
  END IF;
  -- Replacing a view waits for every transaction that has read it, and new readers wait meanwhile.
  PERFORM pg_catalog.set_config('lock_timeout', '250ms', true);

  -- Users have earlier scripts in their migrations, which must stay safe to run again. So this view can never gain a column.
  --
  -- The held locks, for people: SELECT * FROM distlock.holders ORDER BY key
  CREATE OR REPLACE VIEW distlock.holders AS
    WITH lease AS MATERIALIZED (
      SELECT *, CASE WHEN expires_at <= pg_catalog.statement_timestamp() THEN xmax END AS locker FROM distlock.leases
    ), kept AS MATERIALIZED (
      SELECT locker, pg_catalog.string_agg(name, ', ' ORDER BY name) AS transactions
      FROM (SELECT DISTINCT locker::pg_catalog.text FROM lease) AS lockers,
        distlock.checking_transactions_4(locker::pg_catalog.xid) AS name
      GROUP BY locker
    )
    SELECT
      distlock.key_text_4(lease.key) AS key,
      greatest(lease.permit, 0) AS permit,
      lease.permit < 0 AS is_reader,
      pg_catalog.split_part(lease.owner, ' ', 2) || coalesce(' (open transaction: ' || transactions || ')', '') AS label,
      lease.acquired_at,
      CASE WHEN lease.locker IS NULL THEN lease.expires_at END AS expires_at,
      distlock.count_waiters_4(lease.id) AS waiters
    FROM lease LEFT JOIN kept ON kept.locker = lease.locker::pg_catalog.text
    WHERE lease.locker IS NULL OR transactions IS NOT NULL;

  PERFORM pg_catalog.set_config('lock_timeout', original_timeout, true);
EXCEPTION WHEN lock_not_available THEN
  -- Locks do not depend on the view, so the rest of the upgrade goes ahead.
  RAISE WARNING 'distlock: the view distlock.holders was not updated, because an open transaction has read it'
    USING HINT = 'Run the output of `distlock schema` again when that transaction has ended.';
END $view$;

-- The new routines get the grants of `check` and `done`, whoever runs this script and whatever the default privileges
-- are. A process refuses to connect unless its role may execute every routine of the schema. So each manager's role has
-- those two, and a missing grant would also lock out the processes that are already running.
DO $$
DECLARE
  routine text;
  routine_name name;
  grantee oid;
BEGIN
  FOR routine, routine_name IN
    SELECT oid::pg_catalog.regprocedure::text, proname FROM pg_catalog.pg_proc
    WHERE pronamespace = 'distlock'::pg_catalog.regnamespace AND proname ~ '_4$'
  LOOP
    -- PostgreSQL makes a new routine public. The loop below restores that grant if `check` or `done` has it.
    EXECUTE 'REVOKE EXECUTE ON ROUTINE ' || routine || ' FROM PUBLIC';
    FOR grantee IN
      SELECT DISTINCT acl.grantee
      FROM pg_catalog.pg_proc, pg_catalog.aclexplode(coalesce(proacl, pg_catalog.acldefault('f', proowner))) AS acl
      WHERE pronamespace = 'distlock'::pg_catalog.regnamespace AND proname IN ('check', 'done')
      UNION
      -- A view calls functions with its reader's privileges, so the readers of `holders` need these.
      SELECT acl.grantee FROM pg_catalog.pg_class, pg_catalog.aclexplode(relacl) AS acl
      WHERE oid = 'distlock.holders'::pg_catalog.regclass AND acl.privilege_type = 'SELECT'
        AND routine_name IN ('key_text_4', 'count_waiters_4', 'checking_transactions_4', 'is_open_4')
        AND NOT pg_catalog.has_function_privilege('public', 'distlock.check(text)', 'EXECUTE')
    LOOP
      EXECUTE 'GRANT EXECUTE ON ROUTINE ' || routine || ' TO '
        || CASE WHEN grantee = 0 THEN 'PUBLIC' ELSE grantee::pg_catalog.regrole::text END;
    END LOOP;
  END LOOP;
END $$;

-- If this script has replaced a missing table, the roles that may read and write all other tables get that table too.
DO $$
DECLARE
  other_tables oid[] := ARRAY(
    SELECT oid FROM pg_catalog.pg_class
    WHERE relnamespace = 'distlock'::pg_catalog.regnamespace AND relkind = 'r'
      -- This transaction and its subtransactions have no positive age.
      AND pg_catalog.age(xmin) > 0
  );
  grantee oid;
BEGIN
  FOR grantee IN
    SELECT acl.grantee FROM pg_catalog.pg_class, pg_catalog.aclexplode(relacl) AS acl
    WHERE oid = ANY (other_tables) AND privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
      AND pg_catalog.cardinality(other_tables) < 4
    GROUP BY acl.grantee
    HAVING pg_catalog.count(DISTINCT (oid, privilege_type)) = 4 * pg_catalog.cardinality(other_tables)
  LOOP
    EXECUTE 'GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA distlock TO '
      || CASE WHEN grantee = 0 THEN 'PUBLIC' ELSE grantee::pg_catalog.regrole::text END;
  END LOOP;
END $$;

-- This role's routines and view go to the owner of the tables. Otherwise the schema would depend on whoever last ran this
-- script. The view and `count_waiters_4` also read the tables with their owner's privileges.
DO $$
DECLARE
  original_timeout constant text := pg_catalog.current_setting('lock_timeout');
  schema_id oid := 'distlock'::pg_catalog.regnamespace;
  creator oid := (SELECT oid FROM pg_catalog.pg_roles WHERE rolname = current_user);
  new_owner pg_catalog.regrole := (
    SELECT relowner FROM pg_catalog.pg_class
    WHERE relnamespace = schema_id AND relowner <> creator AND relname IN ('leases', 'waiters', 'completions', 'fences')
    ORDER BY relname LIMIT 1
  );
  routine text;
BEGIN
  IF new_owner IS NULL OR NOT pg_catalog.pg_has_role(new_owner, 'USAGE') THEN
    RETURN;
  END IF;
  FOR routine IN
    SELECT oid::pg_catalog.regprocedure::text FROM pg_catalog.pg_proc WHERE pronamespace = schema_id AND proowner = creator
  LOOP
    EXECUTE 'ALTER ROUTINE ' || routine || ' OWNER TO ' || new_owner::text;
  END LOOP;
  IF EXISTS (SELECT FROM pg_catalog.pg_class WHERE relnamespace = schema_id AND relname = 'holders' AND relowner = creator) THEN
    BEGIN
      PERFORM pg_catalog.set_config('lock_timeout', '250ms', true);
      EXECUTE 'ALTER VIEW distlock.holders OWNER TO ' || new_owner::text;
      PERFORM pg_catalog.set_config('lock_timeout', original_timeout, true);
    EXCEPTION WHEN lock_not_available THEN
      -- An open transaction has read the view, so this run has not replaced the view either.
    END;
  END IF;
EXCEPTION WHEN insufficient_privilege THEN
  -- This role may not give objects to that owner. They work just as well where they are.
END $$;
