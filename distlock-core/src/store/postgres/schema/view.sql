-- The `holders` view, and the functions that only it calls.

-- Returns a key as text. NUL, invalid UTF-8 and characters that the database's encoding lacks become octal escapes.
CREATE OR REPLACE FUNCTION distlock.key_text_@(lock_key bytea) RETURNS text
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
    SELECT string_agg(distlock.key_text_@(decode(hex[1], 'hex')), '' ORDER BY place)
    FROM regexp_matches(encode(lock_key, 'hex'), one_character, 'g') WITH ORDINALITY AS characters (hex, place)
  );
END $$;

-- Counts a key's waiters, or returns NULL on a standby. The view cannot name the table itself, because a standby
-- refuses to plan a query with an unlogged table. Like a view, the function reads the table as its owner.
CREATE OR REPLACE FUNCTION distlock.count_waiters_@(key_id bytea) RETURNS bigint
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
    WHERE pronamespace = 'distlock'::pg_catalog.regnamespace AND proname ~ '^run_[0-9]+$' AND proname > 'run_@'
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
        distlock.checking_transactions_@(locker::pg_catalog.xid) AS name
      GROUP BY locker
    )
    SELECT
      distlock.key_text_@(lease.key) AS key,
      greatest(lease.permit, 0) AS permit,
      lease.permit < 0 AS is_reader,
      pg_catalog.split_part(lease.owner, ' ', 2) || coalesce(' (open transaction: ' || transactions || ')', '') AS label,
      lease.acquired_at,
      CASE WHEN lease.locker IS NULL THEN lease.expires_at END AS expires_at,
      distlock.count_waiters_@(lease.id) AS waiters
    FROM lease LEFT JOIN kept ON kept.locker = lease.locker::pg_catalog.text
    WHERE lease.locker IS NULL OR transactions IS NOT NULL;

  PERFORM pg_catalog.set_config('lock_timeout', original_timeout, true);
EXCEPTION WHEN lock_not_available THEN
  -- Locks do not depend on the view, so the rest of the upgrade goes ahead.
  RAISE WARNING 'distlock: the view distlock.holders was not updated, because an open transaction has read it'
    USING HINT = 'Run the output of `distlock schema` again when that transaction has ended.';
END $view$;
