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
    WHERE pronamespace = 'distlock'::pg_catalog.regnamespace AND proname ~ '_@$'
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
        AND routine_name IN ('key_text_@', 'count_waiters_@', 'checking_transactions_@', 'is_open_@')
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
-- script. The view and `count_waiters_@` also read the tables with their owner's privileges.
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
