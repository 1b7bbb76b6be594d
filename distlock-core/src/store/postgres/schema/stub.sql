-- A process of version 1 runs its own script if `run_1` is missing, which would replace `distlock.check` and
-- `distlock.done`. So a database without version 1 gets a `run_1` that only raises an error. It has the parameters of
-- the real procedure, so that a migration with version 1 can still replace it.
DO $stub$ BEGIN IF pg_catalog.to_regproc('distlock.apply_1') IS NULL OR pg_catalog.to_regproc('distlock.run_1') IS NULL THEN

CREATE OR REPLACE PROCEDURE distlock.run_1(
  operations text[], keys bytea[], owners text[], durations_ms bigint[], permits bigint[], extras bigint[],
  payloads bytea[], own_channel text,
  INOUT replies text[], INOUT results bytea[]
)
LANGUAGE plpgsql AS $$
BEGIN
  RAISE 'distlock: this database does not have version 1 of the schema; update distlock in this program'
    USING ERRCODE = '0A000';
END $$;

END IF; END $stub$;
