-- Describes the user's transactions after their check, and reads and writes the completion records of `once`.

-- Describes this run of the server, as `<history>;<start>;<is synchronous>`. `ServerRun` in the client parses it.
--
-- The history changes with a failover, which can lose any commit. The start changes with a restart, which can lose
-- asynchronous commits, and with the recovery after one backend has crashed, which only changes its second word. The
-- last part is `t` if a commit of the caller would wait for the disk.
CREATE OR REPLACE FUNCTION distlock.server_run_@() RETURNS text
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
CREATE OR REPLACE FUNCTION distlock.is_top_level_@(ticket text) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
DECLARE
  first_key constant text := ltrim(split_part(split_part(ticket, ',', 4), ':', 1), '+?-');
BEGIN
  RETURN EXISTS (
    SELECT FROM distlock.leases
    WHERE id = sha256(decode(first_key, 'hex')) AND xmax::text::bigint = pg_current_xact_id()::text::bigint % 4294967296
  );
END $$;

-- Returns the grants of the leases that `distlock.check` has just skipped, separated by commas. These are the leases
-- with the mark `?` that the transaction's snapshot cannot see.
CREATE OR REPLACE FUNCTION distlock.skipped_grants_@(ticket text) RETURNS text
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

-- Reads the key's completion record. Replies as `describe_record_@` does, or `no`.
CREATE OR REPLACE FUNCTION distlock.read_record_@(key_id bytea, moment timestamptz, OUT reply text, OUT stored bytea)
LANGUAGE plpgsql AS $$
BEGIN
  SELECT distlock.describe_record_@(expires_at - moment, owner), result INTO reply, stored
  FROM distlock.completions WHERE id = key_id AND distlock.time_left_@(expires_at, moment) > '0'
  ORDER BY distlock.time_left_@(expires_at, moment) DESC LIMIT 1;
  reply := coalesce(reply, 'no');
END $$;

-- Stores the completion record of a lease, unless the work may not have been committed. `expected_run` is what
-- `server_run_@` must still start with, or NULL if the work does not depend on this database.
--
-- Replies `yes`, `in_transaction` or `restarted`, or `before_commit` if it has stored the record while a transaction
-- that has checked the lease is open.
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
  IF expected_run IS NOT NULL AND NOT starts_with(distlock.server_run_@(), expected_run)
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
CREATE OR REPLACE FUNCTION distlock.correct_record_@(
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
