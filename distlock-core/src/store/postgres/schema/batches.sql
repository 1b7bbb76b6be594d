-- Runs the client's requests: a batch of operations in one transaction, or a single acquire or release.

-- Runs one operation of a batch. An argument is NULL if the action does not use it.
--
-- `stored` is a result from a completion record. `must_flush` is whether a crash must not undo the operation. An undone
-- release only keeps the key locked for longer, but after an undone grant or renewal, a second holder can get the key.
CREATE OR REPLACE FUNCTION distlock.step_@(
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
  -- What `server_run_@` must start with, or else the work may be lost.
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
      must_flush := distlock.renew_@(key_id, caller, moment, lease_ms, lease_permit) IS NOT NULL;
      reply := CASE WHEN must_flush THEN 'yes' ELSE 'no' END;

    WHEN 'acquire', 'acquire_again' THEN
      IF permit_count <= 64 THEN
        reply := distlock.take_permit_@(
          key_id, lock_key, caller, moment, lease_ms, permit_count, lease_permit, is_fenced, waited_us, own_channel
        );
      ELSE
        reply := coalesce(
          -- A request whose reply was lost may have been granted any permit, so its repetition must read all leases.
          CASE WHEN action = 'acquire' AND NOT is_fenced THEN
            distlock.guess_permit_@(key_id, lock_key, caller, moment, lease_ms, permit_count, waited_us)
          END,
          distlock.take_any_permit_@(key_id, lock_key, caller, moment, lease_ms, permit_count, is_fenced, waited_us, own_channel)
        );
      END IF;
      must_flush := starts_with(reply, 'granted');

    WHEN 'acquire_unless_done' THEN
      -- A transaction that has called `distlock.done` keeps its lease until it ends. So once the key has no other lease,
      -- every earlier record is committed, and the next statement sees it. With a lease, this only reads the record.
      is_free := NOT EXISTS (SELECT FROM distlock.leases WHERE id = key_id AND owner <> caller);
      SELECT * INTO reply, stored FROM distlock.read_record_@(key_id, moment);
      IF is_free AND reply = 'no' THEN
        reply := distlock.take_permit_@(key_id, lock_key, caller, moment, lease_ms, 1, NULL, false, NULL, NULL);
        must_flush := starts_with(reply, 'granted');
      END IF;

    WHEN 'release', 'keep', 'break' THEN
      reply := distlock.leave_@(action, key_id, caller, moment, lease_permit, lease_ms);
      must_flush := action = 'break';

    WHEN 'read_record' THEN
      SELECT * INTO reply, stored FROM distlock.read_record_@(key_id, moment);

    WHEN 'create_record' THEN
      lease_grant := distlock.renew_@(key_id, caller, moment, lease_ms, lease_permit);
      IF lease_grant IS NULL THEN
        -- An earlier request may have stored the record and released the key, without the standby's confirmation. The
        -- client reads that record next, and must only get there once the record is safe.
        UPDATE distlock.completions SET result = result WHERE id = key_id AND owner = caller;
        must_flush := FOUND;
        reply := 'no';
        RETURN;
      END IF;
      reply := distlock.create_record_@(key_id, lock_key, caller, moment, lease_grant, window_ms, payload, expected_run);
      must_flush := true;

    WHEN 'correct_record' THEN
      SELECT * INTO reply, stored FROM distlock.correct_record_@(key_id, caller, payload);
      must_flush := reply = 'changed';

    WHEN 'forget' THEN
      DELETE FROM distlock.completions
      WHERE id = key_id AND owner = caller AND distlock.time_left_@(expires_at, moment) > '0';
      must_flush := FOUND;
      reply := CASE WHEN FOUND THEN 'yes' ELSE 'no' END;

    WHEN 'read_grant' THEN
      -- As in `distlock.check`, an expired lease counts, because nobody else has held the key yet.
      SELECT format('%s %s', grant_id, distlock.server_run_@()) INTO reply FROM distlock.leases
      WHERE id = key_id AND permit = lease_permit AND NOT is_released;
      reply := coalesce(reply, 'no');

    WHEN 'inspect' THEN
      reply := distlock.inspect_@(key_id, lease_permit, moment);

    WHEN 'sweep' THEN
      reply := CASE WHEN distlock.sweep_@(moment) THEN 'yes' ELSE 'no' END;
  END CASE;
  IF must_release THEN
    reply := reply || ' ' || distlock.leave_@('release', key_id, caller, moment, lease_permit, NULL);
  END IF;
END $$;

-- The next three routines do the work of `step_@` for many operations in one statement, which costs the server a third
-- as much. They only take the simple cases, and return the positions of those in the batch. An acquire or a release
-- must be the first operation for its key, so that it overtakes none. `wanted` has the keys that have waiters.
--
-- They look rows up with scalar subqueries, because a join that was planned for empty tables could read a whole index.

-- Grants the keys that nobody holds or waits for.
CREATE OR REPLACE FUNCTION distlock.grant_free_keys_@(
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
CREATE OR REPLACE FUNCTION distlock.release_unwanted_keys_@(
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
CREATE OR REPLACE FUNCTION distlock.renew_held_keys_@(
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
CREATE OR REPLACE FUNCTION distlock.require_flush_@() RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
  IF current_setting('synchronous_commit') = 'off' THEN
    PERFORM set_config('synchronous_commit', 'on', true);
  END IF;
  IF current_setting('client_min_messages') = 'error' THEN
    PERFORM set_config('client_min_messages', 'warning', true);
  END IF;
END $$;

-- Runs a batch of operations, those for each key in order. Each array has one argument of `step_@` for all operations.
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
CREATE OR REPLACE FUNCTION distlock.apply_@(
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
      FOR simple IN SELECT * FROM distlock.grant_free_keys_@(
        actions, key_ids, lock_keys, callers, leases_ms, permit_counts, lease_permits, are_fenced, are_first, wanted, moment
      ) LOOP
        replies[simple.at] := simple.reply;
      END LOOP;
      must_flush := FOUND;
    END IF;
    IF 'release' = ANY (actions) THEN
      FOR simple IN SELECT * FROM distlock.release_unwanted_keys_@(
        actions, key_ids, callers, lease_permits, are_first, wanted, moment
      ) LOOP
        replies[simple.at] := simple.reply;
      END LOOP;
    END IF;
    IF 'renew' = ANY (actions) THEN
      FOR simple IN SELECT * FROM distlock.renew_held_keys_@(actions, key_ids, callers, leases_ms, lease_permits, moment) LOOP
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
        PERFORM pg_advisory_xact_lock(1684824939, distlock.slot_@(key_ids[i])) WHERE callers[i] IS NOT NULL;
        has_slot := true;
        step := distlock.step_@(
          actions[i], key_ids[i], lock_keys[i], callers[i], leases_ms[i], permit_counts[i], lease_permits[i],
          are_fenced[i], waits_us[i], windows_ms[i], payloads[i], expected_runs[i], must_release[i], own_channel
        );
      EXCEPTION WHEN lock_not_available THEN
        blocked_ids := blocked_ids || key_ids[i];
        replies[i] := CASE WHEN has_slot THEN 'blocked_rows' ELSE 'blocked' END;
        CONTINUE;
      END;
    ELSE
      step := distlock.step_@(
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
    PERFORM distlock.require_flush_@();
  ELSE
    PERFORM set_config('synchronous_commit', 'off', true);
  END IF;
END $$;

-- Runs a batch with `apply_@`, and commits, so the server holds no lock while it waits for a client that has stalled.
-- It leaves no state in the session, so it works through a pooler in transaction mode.
CREATE OR REPLACE PROCEDURE distlock.run_@(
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
    server_run := distlock.server_run_@();
  END IF;
  outcome := distlock.apply_@(
    actions, key_ids, lock_keys, callers, leases_ms, permit_counts, lease_permits, are_fenced, waits_us, windows_ms,
    payloads, expected_runs, must_release, own_channel, isolates, slots, are_first
  );
  replies := outcome.replies;
  results := outcome.results;
  COMMIT;
END $$;

-- The next two routines run one operation at less than half the cost of a batch. They reply as `step_@` does, or with
-- NULL if the isolation level is not READ COMMITTED. `slot` is the key's slot.
--
-- PL/pgSQL prepares each expression again in every transaction, so each line has a price here. But the slot's lock cannot
-- be part of the statement that writes: that statement's snapshot would be older than the lock.

CREATE OR REPLACE FUNCTION distlock.acquire_alone_@(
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
    PERFORM distlock.require_flush_@();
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
    reply := distlock.take_permit_@(
      key_id, lock_key, caller, moment, lease_ms, permit_count, NULL, is_fenced, waited_us, own_channel
    );
  ELSE
    reply := coalesce(
      CASE WHEN NOT is_fenced THEN distlock.guess_permit_@(key_id, lock_key, caller, moment, lease_ms, permit_count, waited_us) END,
      distlock.take_any_permit_@(key_id, lock_key, caller, moment, lease_ms, permit_count, is_fenced, waited_us, own_channel)
    );
  END IF;
  IF starts_with(reply, 'busy') THEN
    PERFORM set_config('synchronous_commit', 'off', true);
  END IF;
  RETURN reply;
END $$;

-- This commit does not wait for the disk, so it can notify the waiters of other processes itself.
CREATE OR REPLACE FUNCTION distlock.release_alone_@(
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
    RETURN distlock.leave_@('release', key_id, caller, clock_timestamp(), lease_permit, NULL);
  END IF;
  reply := 'yes';
  FOR successor IN
    SELECT channel, owner FROM distlock.notify_next_@(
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
CREATE OR REPLACE FUNCTION distlock.notify_@(channels text[], waiters text[]) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  PERFORM set_config('synchronous_commit', 'off', true), set_config('lock_timeout', '500ms', true);
  PERFORM pg_notify(channel, waiter) FROM unnest(channels, waiters) AS notification (channel, waiter);
END $$;
