-- The schema of distlock, version 1, for PostgreSQL 13 or later.
--
-- Run this script as one transaction. It is safe to run again, and from several connections at once.
--
-- Applications call `distlock.check` and `distlock.done`, and can read `distlock.holders`. Everything else is
-- private. A later version adds routines beside those that end in `_1`, and only adds columns to the tables, so
-- that old and new processes can share the database.

-- Concurrent `CREATE .. IF NOT EXISTS` statements can fail with a unique violation. The first number is "dlck"
-- in ASCII, and identifies all advisory locks of distlock.
SELECT pg_catalog.pg_advisory_xact_lock(1684824939, -1);

-- `CREATE SCHEMA IF NOT EXISTS` would need the privilege to create a schema even if the schema exists.
DO $$
BEGIN
  IF NOT EXISTS (SELECT FROM pg_catalog.pg_namespace WHERE nspname = 'distlock') THEN
    CREATE SCHEMA distlock;
  END IF;
END $$;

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

-- The held locks, for people: SELECT * FROM distlock.holders ORDER BY key
CREATE OR REPLACE VIEW distlock.holders AS
  SELECT
    pg_catalog.encode(lease.key, 'escape') AS key,
    greatest(lease.permit, 0) AS permit,
    lease.permit < 0 AS is_reader,
    pg_catalog.split_part(lease.owner, ' ', 2) AS label,
    lease.acquired_at,
    lease.expires_at,
    (
      SELECT pg_catalog.count(*) FROM distlock.waiters AS waiter
      WHERE waiter.id = lease.id AND waiter.expires_at > pg_catalog.statement_timestamp()
    ) AS waiters
  FROM distlock.leases AS lease
  WHERE lease.expires_at > pg_catalog.statement_timestamp();

-- For the user's transaction. Fails unless the ticket's holder still has the lock, and keeps others from
-- acquiring the lock until the transaction ends.
--
-- A ticket is `distlock1,<once in ms>,<fingerprint>,<key>:<grant>`, with the last part repeated for each key.
-- The fingerprint and the keys are in hexadecimal.
CREATE OR REPLACE FUNCTION distlock.check(ticket text) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
DECLARE
  part text;
  lock_key bytea;
  lease_ttl_ms bigint;
  timeout_ms bigint := extract(epoch FROM current_setting('idle_in_transaction_session_timeout')::interval) * 1000;
BEGIN
  IF ticket = 'distlock1,another store' THEN
    RAISE 'distlock: this lock has no ticket, because its manager does not keep its locks in PostgreSQL'
      USING ERRCODE = '22023', HINT = 'Connect the LockManager to this database.';
  ELSIF (ticket ~ '^distlock1,[0-9]*,[0-9a-f]*(,[0-9a-f]+:[0-9a-f]{32})+$') IS NOT TRUE THEN
    RAISE 'distlock: invalid ticket' USING ERRCODE = '22023', HINT = 'Pass the result of LockGuard::ticket.';
  END IF;
  FOREACH part IN ARRAY (string_to_array(ticket, ','))[4:] LOOP
    lock_key := decode(split_part(part, ':', 1), 'hex');
    -- `FOR KEY SHARE` blocks a delete, but not a renewal. The expiry is not compared, because an old snapshot
    -- does not see renewals, and because the guarantee must not depend on a clock.
    SELECT ttl_ms INTO lease_ttl_ms FROM distlock.leases
    WHERE id = sha256(lock_key) AND grant_id = split_part(part, ':', 2)::uuid AND NOT is_released
    FOR KEY SHARE;
    IF NOT FOUND THEN
      RAISE 'distlock: the lock on "%" was lost', encode(lock_key, 'escape') USING
        ERRCODE = 'DL001',
        HINT = 'This also happens if the transaction began before the lock was acquired, '
          'or if the locks are in another database.';
    END IF;
    -- Zero means no timeout, and the setting is a 32-bit number.
    timeout_ms := least(nullif(timeout_ms, 0), greatest(lease_ttl_ms, 1000), 2147483647);
  END LOOP;
  -- The transaction now keeps the key, so the server must end it if the holder stalls, either between
  -- statements or while it receives rows.
  PERFORM set_config('idle_in_transaction_session_timeout', timeout_ms::text, true);
  PERFORM set_config('tcp_user_timeout', timeout_ms::text, true);
  RETURN true;
END $$;

-- For the user's transaction. Checks the ticket, and stores the completion record together with the work.
-- `result` is the JSON of the value to replay.
CREATE OR REPLACE FUNCTION distlock.done(ticket text, result text DEFAULT NULL) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
DECLARE
  window_ms text := split_part(ticket, ',', 2);
  fingerprint text := split_part(ticket, ',', 3);
  part text := split_part(ticket, ',', 4);
BEGIN
  PERFORM distlock.check(ticket);
  IF window_ms = '' THEN
    RAISE 'distlock: distlock.done requires a lock with `once`'
      USING ERRCODE = '22023', HINT = 'Add `once` to the lock, or call distlock.check instead.';
  END IF;
  INSERT INTO distlock.completions (expires_at, grant_id, id, key, owner, result)
  SELECT
    clock_timestamp() + window_ms::bigint * interval '1 ms',
    lease.grant_id,
    lease.id,
    lease.key,
    lease.owner,
    decode(fingerprint, 'hex') || coalesce(convert_to(chr(10) || done.result, 'UTF8'), '')
  FROM distlock.leases AS lease
  WHERE lease.id = sha256(decode(split_part(part, ':', 1), 'hex'))
    AND lease.grant_id = split_part(part, ':', 2)::uuid;
  RETURN true;
END $$;

-- The routines below are only called through `run_1`. They run with the settings of `apply_1`, which also holds
-- the advisory lock of the key's slot. Each reply is a line of words, where NULL is an empty word.

-- Returns the key's slot: the first 16 bits of its hash.
CREATE OR REPLACE FUNCTION distlock.slot_1(key_id bytea) RETURNS int
LANGUAGE sql IMMUTABLE AS $$
  SELECT get_byte(key_id, 0) * 256 + get_byte(key_id, 1)
$$;

-- Returns a duration in whole milliseconds, rounded down.
CREATE OR REPLACE FUNCTION distlock.millis_1(duration interval) RETURNS bigint
LANGUAGE sql IMMUTABLE AS $$
  SELECT floor(extract(epoch FROM duration) * 1000)::bigint
$$;

-- Returns the lease's owner. All readers of a key have one name, `readers <acquired_at in us>`.
CREATE OR REPLACE FUNCTION distlock.holder_1(lease distlock.leases) RETURNS text
LANGUAGE sql STABLE AS $$
  SELECT CASE
    WHEN lease.permit >= 0 THEN lease.owner
    ELSE 'readers ' || (extract(epoch FROM lease.acquired_at) * 1000000)::bigint
  END
$$;

-- Deletes a lease, and returns whether it is gone. Never waits for a user's transaction: a checked lease is only
-- marked, so that no further check passes, and is deleted by the first acquire after that transaction.
CREATE OR REPLACE FUNCTION distlock.vacate_1(key_id bytea, lease_permit bigint, moment timestamptz) RETURNS boolean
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
CREATE OR REPLACE FUNCTION distlock.next_fence_1(key_id bytea, moment timestamptz, OUT token bigint)
LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO distlock.fences AS counter (slot, fence)
  VALUES (distlock.slot_1(key_id), extract(epoch FROM moment) * 1000000)
  ON CONFLICT (slot) DO UPDATE SET fence = greatest(counter.fence + 1, excluded.fence)
  RETURNING fence INTO token;
END $$;

-- Acquires a permit of the key. `waited_us` is how long the caller has waited, or NULL if it does not wait.
-- `reader_row` is the negative number of a reader, or NULL for any other caller.
--
-- Replies `granted <permit> <free permits> <grant> <fence>` or `busy <remaining ms> <retry ms> <holder>`. A retry
-- time means that the key can become available without a notification.
CREATE OR REPLACE FUNCTION distlock.acquire_1(
  key_id bytea, lock_key bytea, caller text, moment timestamptz, lease_ms bigint, permit_count bigint,
  reader_row bigint, is_fenced boolean, waited_us bigint, own_channel text
) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  lease distlock.leases;
  other_reader distlock.leases;
  entry distlock.waiters;
  taken bigint[] := '{}';
  holder text;
  remaining interval;
  -- When a permit last changed hands.
  changed_at timestamptz;
  -- Whether an open transaction keeps a lease that has ended.
  is_pinned boolean := false;
  free_permit int := 0;
  arrival timestamptz := moment - coalesce(waited_us, 0) * interval '1 us';
  ahead int;
  retry_ms bigint;
BEGIN
  -- A reader is only kept out by permit 0, and looks for its own row. Other callers look at all readers.
  FOR lease IN
    SELECT * FROM distlock.leases
    WHERE id = key_id AND permit BETWEEN coalesce(reader_row, -9223372036854775807) AND coalesce(reader_row, -1)
    UNION ALL
    SELECT * FROM distlock.leases WHERE id = key_id AND permit BETWEEN 0 AND permit_count - 1
  LOOP
    IF lease.expires_at <= moment THEN
      CONTINUE WHEN distlock.vacate_1(key_id, lease.permit, moment);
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
    holder := coalesce(holder, distlock.holder_1(lease));
  END LOOP;
  IF reader_row IS NOT NULL AND holder IS NULL THEN
    SELECT * INTO other_reader FROM distlock.leases WHERE id = key_id AND permit < 0 AND expires_at > moment LIMIT 1;
    -- If the reader has to wait for a writer, these describe who holds the key.
    holder := distlock.holder_1(other_reader);
    remaining := other_reader.expires_at - moment;
    changed_at := other_reader.acquired_at;
  END IF;
  WHILE free_permit = ANY (taken) LOOP
    free_permit := free_permit + 1;
  END LOOP;

  -- Free permits belong to the waiters that have waited longest, if their own limit lets them use one. Readers
  -- do not have to wait for each other.
  SELECT * INTO entry FROM distlock.waiters WHERE id = key_id AND owner = caller;
  arrival := coalesce(entry.waiting_since, arrival);
  SELECT count(*) INTO ahead FROM distlock.waiters
  WHERE id = key_id AND expires_at > moment AND (waiting_since, owner) < (arrival, caller)
    AND (greatest(permits, 1) > free_permit OR free_permit = permit_count)
    AND (permits > 0 OR reader_row IS NULL);

  IF permit_count - cardinality(taken) > ahead THEN
    DELETE FROM distlock.waiters WHERE id = key_id AND (owner = caller OR expires_at <= moment);
    INSERT INTO distlock.leases
      (acquired_at, expires_at, ttl_ms, fence, grant_id, permit, is_released, was_queued, id, key, owner)
    VALUES (
      coalesce(other_reader.acquired_at, moment), moment + lease_ms * interval '1 ms', lease_ms,
      CASE WHEN is_fenced THEN distlock.next_fence_1(key_id, moment) END,
      gen_random_uuid(), coalesce(reader_row, free_permit), false, entry.owner IS NOT NULL, key_id, lock_key, caller
    )
    RETURNING * INTO lease;
    RETURN format(
      'granted %s %s %s %s', free_permit, permit_count - cardinality(taken) - 1, lease.grant_id, lease.fence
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
    IF own_channel IS NULL OR is_pinned THEN
      retry_ms := least(250, (1 + ahead) * least(50, greatest(1, distlock.millis_1(moment - changed_at) / 8)));
    ELSIF cardinality(taken) < permit_count AND other_reader.id IS NULL THEN
      -- It is an earlier waiter's turn. If that waiter is dead, nobody reports that its entry has expired.
      retry_ms := 250;
    END IF;
  ELSIF is_pinned THEN
    retry_ms := 1;
  END IF;
  RETURN format('busy %s %s %s', distlock.millis_1(remaining), retry_ms, holder);
END $$;

-- Marks the waiters whose turn has come as notified, and returns them: all readers ahead of the first writer, or else
-- the first waiter that can use a free permit. They must then acquire within 500 ms, so a dead waiter only delays the
-- others until their next heartbeat. The lease of `releaser` counts as free, so that after `at_least` the waiter learns
-- when the key expires.
CREATE OR REPLACE FUNCTION distlock.notify_next_1(key_id bytea, releaser text, moment timestamptz, has_readers boolean)
RETURNS SETOF distlock.waiters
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
        -- Fewer leases exist than the waiter has permits. Unlike a count, this does not read all readers.
        AND NOT EXISTS (
          SELECT FROM distlock.leases AS lease
          WHERE lease.id = key_id AND lease.permit < waiter.permits AND lease.expires_at > moment
            AND lease.owner <> releaser
          OFFSET waiter.permits - 1
        )
      ORDER BY waiter.waiting_since, waiter.owner
      LIMIT 1
    )
    RETURNING *;
END $$;

-- Ends the caller's lease, and returns whether the caller had one. `operation` is `release`, `break`, or `keep`,
-- which keeps the key locked for `keep_ms`. After a lost reply, the caller may not know its permit, so only a reader's
-- `likely_permit` is reliable.
CREATE OR REPLACE FUNCTION distlock.end_lease_1(
  operation text, key_id bytea, caller text, moment timestamptz, likely_permit bigint, keep_ms bigint
) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
  lease_permit bigint;
BEGIN
  IF starts_with(caller, 'readers ') THEN
    -- A break of all readers.
    PERFORM distlock.vacate_1(key_id, reader.permit, moment) FROM unnest(ARRAY(
      SELECT permit FROM distlock.leases AS lease
      WHERE id = key_id AND expires_at > moment AND distlock.holder_1(lease) = caller
    )) AS reader (permit);
    RETURN FOUND;
  END IF;
  SELECT permit INTO lease_permit FROM distlock.leases
  WHERE id = key_id AND permit BETWEEN least(likely_permit, 0) AND CASE WHEN likely_permit < 0 THEN likely_permit ELSE 63 END
    AND owner = caller AND expires_at > moment AND NOT (is_released AND operation = 'release');
  IF NOT FOUND THEN
    RETURN false;
  ELSIF operation = 'keep' THEN
    -- A repeated request must not extend the time.
    UPDATE distlock.leases SET is_released = true, expires_at = moment + keep_ms * interval '1 ms'
    WHERE id = key_id AND permit = lease_permit AND NOT is_released;
  ELSE
    PERFORM distlock.vacate_1(key_id, lease_permit, moment);
  END IF;
  RETURN true;
END $$;

-- Returns `lease <permit> <remaining ms> <held ms> <waiters> <longest wait ms> <permits> <readers> <owner>`. The time
-- held is only given for a former waiter, whose owner token is older than its lease. The wait queue goes with permit 0.
-- A reader's lease stands for all readers.
CREATE OR REPLACE FUNCTION distlock.describe_lease_1(lease distlock.leases, moment timestamptz) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  last_expiry timestamptz := lease.expires_at;
  reader_count bigint;
  waiter_count bigint;
  first_arrival timestamptz;
  first_permits int;
BEGIN
  IF lease.permit < 0 THEN
    SELECT count(*), max(expires_at) INTO reader_count, last_expiry FROM distlock.leases
    WHERE id = lease.id AND permit < 0 AND expires_at > moment;
  END IF;
  IF lease.permit <= 0 THEN
    SELECT count(*), min(waiting_since), (array_agg(permits ORDER BY waiting_since))[1]
    INTO waiter_count, first_arrival, first_permits
    FROM distlock.waiters WHERE id = lease.id AND expires_at > moment;
  END IF;
  RETURN format(
    'lease %s %s %s %s %s %s %s %s',
    greatest(lease.permit, 0),
    distlock.millis_1(last_expiry - moment),
    CASE WHEN lease.was_queued AND lease.permit >= 0 THEN distlock.millis_1(moment - lease.acquired_at) END,
    waiter_count,
    distlock.millis_1(moment - first_arrival),
    nullif(first_permits, 0),
    reader_count,
    distlock.holder_1(lease)
  );
END $$;

-- Returns `record <remaining ms> <owner>`.
CREATE OR REPLACE FUNCTION distlock.describe_record_1(remaining interval, record_owner text) RETURNS text
LANGUAGE sql STABLE AS $$
  SELECT format('record %s %s', distlock.millis_1(remaining), record_owner)
$$;

-- Returns the time until `expiry`. Lookups of completion records compare this instead of the column. Otherwise a plan
-- that was made while the table was almost empty would use the sweep's index, and read every live record.
CREATE OR REPLACE FUNCTION distlock.time_left_1(expiry timestamptz, moment timestamptz) RETURNS interval
LANGUAGE sql IMMUTABLE AS $$
  SELECT expiry - moment
$$;

-- Describes the holder of a permit. Permit 0 of a free key shows its completion record. Otherwise replies `no`.
CREATE OR REPLACE FUNCTION distlock.inspect_1(key_id bytea, lease_permit bigint, moment timestamptz, OUT reply text)
LANGUAGE plpgsql AS $$
BEGIN
  SELECT distlock.describe_lease_1(lease, moment) INTO reply FROM distlock.leases AS lease
  WHERE id = key_id AND greatest(permit, 0) = lease_permit AND expires_at > moment LIMIT 1;
  IF NOT FOUND AND lease_permit = 0 THEN
    SELECT distlock.describe_record_1(expires_at - moment, owner) INTO reply FROM distlock.completions
    WHERE id = key_id AND distlock.time_left_1(expires_at, moment) > '0'
    ORDER BY distlock.time_left_1(expires_at, moment) DESC LIMIT 1;
  END IF;
  reply := coalesce(reply, 'no');
END $$;

-- Lists one page of leases or completion records, from the hashes above `after_id`. A page reads about 200 rows
-- whatever the prefix is, so that it never delays a renewal for long.
--
-- Replies `page <last hash>`, with no hash on the last page, and then a line `<key> <description>` for each match.
CREATE OR REPLACE FUNCTION distlock.list_1(lists_records boolean, prefix bytea, after_id bytea, moment timestamptz)
RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  above_all constant bytea := decode(repeat('ff', 33), 'hex');
  last_id bytea;
  lines text;
BEGIN
  IF lists_records THEN
    SELECT id INTO last_id FROM distlock.completions WHERE id > after_id ORDER BY id OFFSET 200 LIMIT 1;
    SELECT string_agg(
      format(E'\n%s %s', encode(key, 'hex'), distlock.describe_record_1(expires_at - moment, owner)), ''
    ) INTO lines
    FROM distlock.completions
    WHERE id > after_id AND id <= coalesce(last_id, above_all) AND distlock.time_left_1(expires_at, moment) > '0'
      AND substr(key, 1, length(prefix)) = prefix;
  ELSE
    SELECT id INTO last_id FROM distlock.leases WHERE id > after_id ORDER BY id OFFSET 200 LIMIT 1;
    SELECT string_agg(format(E'\n%s %s', encode(key, 'hex'), distlock.describe_lease_1(lease, moment)), '') INTO lines
    FROM (
      -- One row for all readers of a key.
      SELECT DISTINCT ON (id, greatest(permit, 0)) leases AS lease, key FROM distlock.leases
      WHERE id > after_id AND id <= coalesce(last_id, above_all) AND expires_at > moment
        AND substr(key, 1, length(prefix)) = prefix
    ) AS holders;
  END IF;
  RETURN format('page %s%s', encode(last_id, 'hex'), lines);
END $$;

-- Deletes up to 1,000 expired rows from each table, and returns whether there may be more. It takes no advisory
-- lock, and skips locked rows, so it waits for nobody.
CREATE OR REPLACE FUNCTION distlock.sweep_1(moment timestamptz) RETURNS boolean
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

-- Runs a batch of operations in order. Element `i` of each array belongs to operation `i`:
--
--   operation                   durations_ms    permits                 extras                    payloads
--   acquire, fenced             the TTL         the number of permits   us waited, or NULL
--   read                        the TTL         the reader's row        us waited, or NULL
--   renew                       the TTL         the permit or the row
--   mark_done                   the TTL         the permit              the window in ms          the result
--   release, break                              the permit or the row
--   keep                        the time left   the permit
--   inspect                                     the permit
--   list_leases, list_records                                                                     the last hash
--   done, forget, sweep
--
-- The key of a listing is the prefix. `results` has the stored result for each `done`. `notifications` has pairs of a
-- channel and an owner.
--
-- The tables are tiny when the plans are made, so sequential scans are disabled. Bitmap scans are too, because
-- they do not mark the index entries of deleted rows as dead.
CREATE OR REPLACE FUNCTION distlock.apply_1(
  operations text[], keys bytea[], owners text[], durations_ms bigint[], permits bigint[], extras bigint[],
  payloads bytea[], own_channel text,
  OUT replies text[], OUT results bytea[], OUT notifications text[]
)
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET jit = off
SET plan_cache_mode = force_generic_plan
SET lock_timeout = '1s'
AS $$
DECLARE
  operation text;
  key_id bytea;
  caller text;
  moment timestamptz;
  reply text;
  slot int;
  has_ended boolean;
  fewest_permits int;
  successor distlock.waiters;
  stored bytea;
  result_bytes bigint := 0;
  must_flush boolean := false;
BEGIN
  -- Only one batch at a time changes a slot. All batches lock their slots in ascending order, so they cannot
  -- deadlock, and a user's transaction never takes these locks. Each statement below takes a new snapshot, so it
  -- sees what the slot's previous batch has committed.
  IF cardinality(operations) > 1 THEN
    FOR slot IN
      SELECT DISTINCT distlock.slot_1(sha256(key)) FROM unnest(keys, owners) AS batch (key, owner)
      WHERE owner IS NOT NULL ORDER BY 1
    LOOP
      PERFORM pg_advisory_xact_lock(1684824939, slot);
    END LOOP;
  ELSIF owners[1] IS NOT NULL THEN
    -- A single operation needs no sort.
    PERFORM pg_advisory_xact_lock(1684824939, distlock.slot_1(sha256(keys[1])));
  END IF;

  FOR i IN 1 .. cardinality(operations) LOOP
    operation := operations[i];
    key_id := sha256(keys[i]);
    caller := owners[i];
    -- Not `now()`, which is behind by the time spent waiting for locks.
    moment := clock_timestamp();

    -- Most keys are uncontended. For those, one statement does the work of an acquire or a release, which saves
    -- the server a fifth of its instructions. If the statement changes nothing, the general code follows.
    IF operation = 'acquire' THEN
      INSERT INTO distlock.leases
        (acquired_at, expires_at, ttl_ms, grant_id, permit, is_released, was_queued, id, key, owner)
      SELECT
        moment, moment + durations_ms[i] * interval '1 ms', durations_ms[i], gen_random_uuid(), 0, false, false,
        key_id, keys[i], caller
      WHERE NOT EXISTS (SELECT FROM distlock.leases WHERE id = key_id)
        AND NOT EXISTS (SELECT FROM distlock.waiters WHERE id = key_id)
      RETURNING format('granted 0 %s %s', permits[i] - 1, grant_id) INTO reply;
    ELSIF operation = 'release' THEN
      DELETE FROM distlock.leases
      WHERE NOT EXISTS (SELECT FROM distlock.waiters WHERE id = key_id) AND ctid = (
        SELECT ctid FROM distlock.leases
        WHERE id = key_id AND permit = permits[i] AND owner = caller AND expires_at > moment AND NOT is_released
        FOR UPDATE SKIP LOCKED
      )
      RETURNING 'yes' INTO reply;
    ELSE
      reply := NULL;
    END IF;

    IF reply IS NOT NULL THEN
      must_flush := must_flush OR operation = 'acquire';

    ELSIF operation IN ('acquire', 'fenced') THEN
      reply := distlock.acquire_1(
        key_id, keys[i], caller, moment, durations_ms[i], permits[i], NULL, operation = 'fenced', extras[i], own_channel
      );
      must_flush := must_flush OR starts_with(reply, 'granted');

    ELSIF operation = 'read' THEN
      reply := distlock.acquire_1(
        key_id, keys[i], caller, moment, durations_ms[i], 1, permits[i], false, extras[i], own_channel
      );
      must_flush := must_flush OR starts_with(reply, 'granted');

    ELSIF operation IN ('release', 'keep', 'break') THEN
      -- Replies `yes` or `no`, followed by a line for each waiter to wake that may be in the caller's process.
      has_ended := distlock.end_lease_1(operation, key_id, caller, moment, permits[i], durations_ms[i]);
      reply := CASE WHEN has_ended THEN 'yes' ELSE 'no' END;
      SELECT min(waiter.permits) INTO fewest_permits FROM distlock.waiters AS waiter WHERE id = key_id;
      IF fewest_permits IS NOT NULL THEN
        DELETE FROM distlock.waiters WHERE id = key_id AND owner = caller;
        IF FOUND THEN
          reply := 'yes';
        END IF;
        FOR successor IN SELECT * FROM distlock.notify_next_1(key_id, caller, moment, fewest_permits = 0) LOOP
          IF successor.channel <> coalesce(own_channel, '') THEN
            notifications := notifications || ARRAY[successor.channel, successor.owner];
          ELSE
            reply := reply || chr(10) || successor.owner;
          END IF;
        END LOOP;
      END IF;
      must_flush := must_flush OR operation = 'break';

    ELSIF operation IN ('renew', 'mark_done') THEN
      UPDATE distlock.leases SET expires_at = moment + durations_ms[i] * interval '1 ms'
      WHERE id = key_id AND permit = permits[i] AND owner = caller AND expires_at > moment AND NOT is_released;
      reply := CASE WHEN FOUND THEN 'yes' ELSE 'no' END;
      IF operation = 'mark_done' AND FOUND THEN
        -- This replaces a record from `distlock.done`.
        DELETE FROM distlock.completions WHERE id = key_id;
        INSERT INTO distlock.completions (expires_at, grant_id, id, key, owner, result)
        VALUES (moment + extras[i] * interval '1 ms', gen_random_uuid(), key_id, keys[i], caller, payloads[i]);
      END IF;
      must_flush := true;

    ELSIF operation = 'done' AND result_bytes > 262144 THEN
      -- A large reply would delay the next batch of renewals, so the client sends this operation again.
      reply := 'later';

    ELSIF operation = 'done' THEN
      SELECT distlock.describe_record_1(expires_at - moment, owner), result INTO reply, stored
      FROM distlock.completions WHERE id = key_id AND distlock.time_left_1(expires_at, moment) > '0'
      ORDER BY distlock.time_left_1(expires_at, moment) DESC LIMIT 1;
      reply := coalesce(reply, 'no');
      results := array_append(results, stored);
      result_bytes := result_bytes + coalesce(length(stored), 0);

    ELSIF operation = 'forget' THEN
      DELETE FROM distlock.completions
      WHERE id = key_id AND owner = caller AND distlock.time_left_1(expires_at, moment) > '0';
      reply := CASE WHEN FOUND THEN 'yes' ELSE 'no' END;
      must_flush := true;

    ELSIF operation = 'inspect' THEN
      reply := distlock.inspect_1(key_id, permits[i], moment);

    ELSIF operation IN ('list_leases', 'list_records') THEN
      reply := distlock.list_1(operation = 'list_records', keys[i], payloads[i], moment);

    ELSIF operation = 'sweep' THEN
      reply := CASE WHEN distlock.sweep_1(moment) THEN 'yes' ELSE 'no' END;

    ELSE
      RAISE 'distlock: unknown operation %', operation USING ERRCODE = '22023';
    END IF;
    replies := replies || reply;
  END LOOP;

  -- If a crash undoes a release, the key only stays locked for longer. If it undoes a grant or a renewal, a second
  -- holder can get the key, so those wait for the disk whatever the server's default is.
  IF NOT must_flush THEN
    PERFORM set_config('synchronous_commit', 'off', true);
  ELSIF current_setting('synchronous_commit') = 'off' THEN
    PERFORM set_config('synchronous_commit', 'on', true);
  END IF;
END $$;

-- The store's only statement. It commits by itself, so the server holds no lock while it waits for a client that
-- has stalled. It leaves no state in the session, so it works through a pooler in transaction mode.
CREATE OR REPLACE PROCEDURE distlock.run_1(
  operations text[], keys bytea[], owners text[], durations_ms bigint[], permits bigint[], extras bigint[],
  payloads bytea[], own_channel text,
  INOUT replies text[], INOUT results bytea[]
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
  outcome := distlock.apply_1(operations, keys, owners, durations_ms, permits, extras, payloads, own_channel);
  replies := outcome.replies;
  results := outcome.results;
  COMMIT;
  -- A commit with NOTIFY holds a server-wide lock, so it must not also wait for the disk.
  IF outcome.notifications IS NOT NULL THEN
    FOR i IN 1 .. pg_catalog.cardinality(outcome.notifications) BY 2 LOOP
      PERFORM pg_catalog.pg_notify(outcome.notifications[i], outcome.notifications[i + 1]);
    END LOOP;
    COMMIT;
  END IF;
END $$;
