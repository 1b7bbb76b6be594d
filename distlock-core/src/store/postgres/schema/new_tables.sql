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
