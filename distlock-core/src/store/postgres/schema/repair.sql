-- A restore adds the constraints last, so an interrupted restore leaves tables without them. Such a table can have
-- gained duplicates since, of which the latest stays.
DO $$
DECLARE
  missing record;
BEGIN
  -- A repair locks the table. With all primary keys, the schema is in use, so an upgrade leaves the repair to a later run.
  IF pg_catalog.to_regproc('distlock.run_@') IS NULL AND (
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
