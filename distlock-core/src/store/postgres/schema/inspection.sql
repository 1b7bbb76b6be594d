-- Describes holders and completion records, for `inspect` and `list`. Nothing here writes or locks a row.

-- Returns whether a transaction or a subtransaction has neither committed nor rolled back.
CREATE OR REPLACE FUNCTION distlock.is_open_@(transaction_id xid) RETURNS boolean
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
CREATE OR REPLACE FUNCTION distlock.checking_transactions_@(locker xid) RETURNS SETOF text
LANGUAGE plpgsql STRICT ROWS 1 SET search_path = pg_catalog, pg_temp SET jit = off AS $$
DECLARE
  leases constant oid := 'distlock.leases'::regclass;
  lockers xid[];
BEGIN
  IF locker = '0' THEN
    RETURN;
  END IF;
  lockers := ARRAY(SELECT locker WHERE distlock.is_open_@(locker));
  IF mxid_age(locker) BETWEEN 1 AND (SELECT mxid_age(relminmxid) FROM pg_class WHERE oid = leases) THEN
    lockers := lockers || ARRAY(
      SELECT xid FROM pg_get_multixact_members(locker) WHERE mode = 'keysh' AND distlock.is_open_@(xid)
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
CREATE OR REPLACE FUNCTION distlock.held_leases_@(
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
      FROM (SELECT DISTINCT locker FROM candidates) AS lockers, distlock.checking_transactions_@(locker::xid) AS name
    )
    SELECT (array_agg(candidate ORDER BY expires_at DESC))[1], string_agg(DISTINCT name, ',')
    FROM candidates LEFT JOIN kept USING (locker)
    WHERE locker IS NULL OR name IS NOT NULL
    GROUP BY id, permit;
END $$;

-- Returns `lease <permit> <remaining ms> <held ms> <waiters> <longest wait ms> <permits> <readers> <transactions>
-- <owner>`. The time held is only given for a former waiter, whose owner token is older than its lease. The wait queue
-- goes with permit 0. The other arguments come from `held_leases_@`, and spaces in `transactions` become underscores.
CREATE OR REPLACE FUNCTION distlock.describe_lease_@(lease distlock.leases, transactions text, moment timestamptz)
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
    CASE WHEN lease.expires_at > moment THEN distlock.millis_@(lease.expires_at - moment) END,
    CASE WHEN lease.was_queued AND lease.permit >= 0 THEN distlock.millis_@(moment - lease.acquired_at) END,
    waiter_count,
    distlock.millis_@(moment - first_arrival),
    nullif(first_permits, 0),
    reader_count,
    replace(transactions, ' ', '_'),
    distlock.holder_@(lease)
  );
END $$;

-- Returns `record <remaining ms> <owner>`.
CREATE OR REPLACE FUNCTION distlock.describe_record_@(remaining interval, record_owner text) RETURNS text
LANGUAGE sql STABLE AS $$
  SELECT format('record %s %s', distlock.millis_@(remaining), record_owner)
$$;

-- Returns the time until `expiry`. Lookups of completion records compare this instead of the column. Otherwise a plan
-- that was made while the table was almost empty would use the sweep's index, and read every live record.
CREATE OR REPLACE FUNCTION distlock.time_left_@(expiry timestamptz, moment timestamptz) RETURNS interval
LANGUAGE sql IMMUTABLE AS $$
  SELECT expiry - moment
$$;

-- Describes the holder of a permit. Permit 0 of a free key shows its completion record. Otherwise replies `no`.
CREATE OR REPLACE FUNCTION distlock.inspect_@(key_id bytea, lease_permit bigint, moment timestamptz, OUT reply text)
LANGUAGE plpgsql AS $$
BEGIN
  SELECT distlock.describe_lease_@(lease, transactions, moment) INTO reply
  FROM distlock.held_leases_@(
    -- Permit 0 includes the readers.
    key_id, CASE WHEN lease_permit = 0 THEN -9223372036854775807 ELSE lease_permit - 1 END, key_id, lease_permit, '', moment
  );
  IF NOT FOUND AND lease_permit = 0 THEN
    SELECT distlock.describe_record_@(expires_at - moment, owner) INTO reply FROM distlock.completions
    WHERE id = key_id AND distlock.time_left_@(expires_at, moment) > '0'
    ORDER BY distlock.time_left_@(expires_at, moment) DESC LIMIT 1;
  END IF;
  reply := coalesce(reply, 'no');
END $$;

-- Lists one page of leases or completion records, from the rows above `after_id` and `after_permit`. A page reads about
-- 200 rows whatever the prefix is, so that it never delays a renewal for long.
--
-- Replies `page <last hash> <last permit>`, with no hash on the last page, and then a line `<key> <description>` for
-- each match.
CREATE OR REPLACE FUNCTION distlock.list_@(lists_records boolean, prefix bytea, after_id bytea, after_permit bigint)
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
      format(E'\n%s %s', encode(key, 'hex'), distlock.describe_record_@(expires_at - moment, owner)), ''
    ) INTO lines
    FROM distlock.completions
    WHERE id > after_id AND id <= coalesce(last_id, above_all) AND distlock.time_left_@(expires_at, moment) > '0'
      AND substr(key, 1, length(prefix)) = prefix;
  ELSE
    -- A page can end within a semaphore, but not within the readers of a key.
    SELECT id, greatest(permit, 0) INTO last_id, last_permit FROM distlock.leases
    WHERE (id, permit) > (after_id, after_permit) ORDER BY id, permit OFFSET 200 LIMIT 1;
    SELECT string_agg(
      format(E'\n%s %s', encode((lease).key, 'hex'), distlock.describe_lease_@(lease, transactions, moment)), ''
    ) INTO lines
    FROM distlock.held_leases_@(after_id, after_permit, coalesce(last_id, above_all), coalesce(last_permit, 0), prefix, moment);
  END IF;
  RETURN format('page %s %s%s', encode(last_id, 'hex'), last_permit, lines);
END $$;
