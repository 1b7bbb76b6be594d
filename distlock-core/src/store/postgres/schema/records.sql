-- Reads and writes the completion records of `once`.

-- Identifies this run of the server. The result changes with every event that can lose a commit: a start, a failover,
-- and the recovery after one backend has crashed, which only changes the second part.
CREATE OR REPLACE FUNCTION distlock.server_run_@() RETURNS text
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  RETURN format('%s %s', extract(epoch FROM pg_postmaster_start_time()), pg_last_wal_replay_lsn());
EXCEPTION WHEN feature_not_supported OR insufficient_privilege THEN
  -- A hosted service may not offer the functions for WAL.
  RETURN extract(epoch FROM pg_postmaster_start_time());
END $$;

-- Reads the key's completion record. Replies as `describe_record_@` does, or `no`.
CREATE OR REPLACE FUNCTION distlock.read_record_@(key_id bytea, moment timestamptz, OUT reply text, OUT stored bytea)
LANGUAGE plpgsql AS $$
BEGIN
  SELECT distlock.describe_record_@(expires_at - moment, owner), result INTO reply, stored
  FROM distlock.completions WHERE id = key_id AND distlock.time_left_@(expires_at, moment) > '0'
  ORDER BY distlock.time_left_@(expires_at, moment) DESC LIMIT 1;
  reply := coalesce(reply, 'no');
END $$;

-- Stores the completion record of a lease, unless the work may not have been committed. `expected_run` is the run of
-- the server that the work was committed on, or NULL if the work does not depend on this database.
--
-- Replies `yes`, `in_transaction` or `restarted`.
CREATE OR REPLACE FUNCTION distlock.create_record_@(
  key_id bytea, lock_key bytea, caller text, moment timestamptz, lease_grant uuid, window_ms bigint, payload bytea,
  expected_run text
) RETURNS text
LANGUAGE plpgsql AS $$
BEGIN
  -- `distlock.done` holds this lock until its transaction ends. That transaction decides, and nobody waits for it.
  IF NOT pg_try_advisory_xact_lock(uuid_hash_extended(lease_grant, 0)) THEN
    RETURN 'in_transaction';
  END IF;
  IF expected_run <> distlock.server_run_@()
    AND NOT EXISTS (SELECT FROM distlock.completions WHERE id = key_id AND owner = caller)
  THEN
    RETURN 'restarted';
  END IF;
  -- The record keeps the lease's grant, so that the primary key rejects another `distlock.done` with the same ticket.
  DELETE FROM distlock.completions WHERE id = key_id;
  INSERT INTO distlock.completions (expires_at, grant_id, id, key, owner, result)
  VALUES (moment + window_ms * interval '1 ms', lease_grant, key_id, lock_key, caller, payload);
  RETURN 'yes';
END $$;

-- Looks for the record that the caller's transaction has committed, and sets its result to `payload` unless that is
-- NULL. Never creates a record. Replies `missing`, `same`, or `changed` with the result that was replaced.
CREATE OR REPLACE FUNCTION distlock.correct_record_@(
  key_id bytea, caller text, payload bytea, OUT reply text, OUT replaced bytea
)
LANGUAGE plpgsql AS $$
BEGIN
  SELECT CASE WHEN result <> payload THEN result END INTO replaced
  FROM distlock.completions WHERE id = key_id AND owner = caller;
  IF NOT FOUND THEN
    reply := 'missing';
  ELSIF replaced IS NULL THEN
    reply := 'same';
  ELSE
    UPDATE distlock.completions SET result = payload WHERE id = key_id AND owner = caller;
    reply := 'changed';
  END IF;
END $$;
