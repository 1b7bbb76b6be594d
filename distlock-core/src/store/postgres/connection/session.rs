//! Reads what a server reports about itself, and creates or upgrades the schema.
//!
//! The store detects a pooler by sending a random `application_name`, and checking whether the server session started
//! with that name.

use std::sync::atomic::Ordering;

use tokio_postgres::{SimpleQueryMessage, SimpleQueryRow, error::SqlState};

use super::{Connection, login_errors};
use crate::{
    store::{
        postgres::{
            errors,
            reply::unexpected,
            schema::{self, INSTALLED_PARTS, IS_CURRENT, SCRIPT, SchemaState},
            url::Config,
        },
        settings::SchemaMode,
    },
    telemetry::events,
    types::error::StoreError,
};

/// Makes the rest of a query string independent of the role's `search_path`, without changing the session. A function
/// in that path could replace a built-in one, and would run with this role's privileges.
///
/// Some poolers parse SQL. `PgDog` rejects `SET` alongside other statements, treats `SELECT set_config(..)` as a `SET`,
/// and would send a `SELECT` without the comment to a standby.
const OWN_SETTINGS: &str =
    "/* pgdog_role: primary */ SELECT FROM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true)";

/// Starts the body of a `DO` block with the same `search_path`, and in READ COMMITTED whatever the role's default is.
///
/// The isolation level can only be set at the start of a transaction, and `COMMIT` starts one. That requires the block
/// to be the only statement of its query string.
const OWN_TRANSACTION: &str =
    "COMMIT; SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL search_path = pg_catalog, pg_temp";

/// The `GRANT` statements that the current role needs but lacks. The catalogs are readable without any grant.
const MISSING_GRANTS: &str = "(
    SELECT string_agg(format('GRANT %s distlock TO %I', privileges, current_user), '; ')
    FROM pg_catalog.pg_namespace AS schema, LATERAL (VALUES
        ('USAGE ON SCHEMA', has_schema_privilege(schema.oid, 'USAGE')),
        ('SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA', (
            SELECT bool_and(has_table_privilege(oid, privilege))
            FROM pg_catalog.pg_class, unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) AS privilege
            WHERE relnamespace = schema.oid AND relname IN ('leases', 'waiters', 'completions', 'fences')
        )),
        ('EXECUTE ON ALL ROUTINES IN SCHEMA', (
            SELECT bool_and(has_function_privilege(oid, 'EXECUTE'))
            FROM pg_catalog.pg_proc WHERE pronamespace = schema.oid
        ))
    ) AS needed (privileges, is_granted)
    WHERE nspname = 'distlock' AND NOT is_granted
)";

/// The `GRANT` statement that would let the current role create the schema's contents.
const GRANT_TO_CREATE: &str = "CASE
    WHEN EXISTS (SELECT FROM pg_catalog.pg_namespace WHERE nspname = 'distlock')
    THEN format('GRANT USAGE, CREATE ON SCHEMA distlock TO %I', current_user)
    ELSE format('GRANT CREATE ON DATABASE %I TO %I', current_database(), current_user)
END";

const PUBLICATION_FOR_ALL_TABLES: &str =
    "SELECT min(pubname::text) FROM pg_catalog.pg_publication WHERE puballtables";

/// Every role can see the application names of other roles' connections.
const IS_RESTORING: &str = "SELECT EXISTS (
    SELECT FROM pg_catalog.pg_stat_activity WHERE datname = current_database() AND application_name = 'pg_restore'
)";

/// What a server reports about itself and the current role.
pub(in crate::store::postgres) struct Session {
    pub(super) is_read_only: bool,
    /// Whether the connection goes to the server itself and not to a pooler.
    pub(in crate::store::postgres) is_direct: bool,
    pub(in crate::store::postgres) schema: SchemaState,
    /// Whether a schema with the name exists, even an empty one.
    has_namespace: bool,
    pub(in crate::store::postgres) missing_grants: Option<String>,
    pub(in crate::store::postgres) grant_to_create: String,
}

/// A row in PostgreSQL's text format.
pub(in crate::store::postgres) struct Row(SimpleQueryRow);

impl Row {
    pub(in crate::store::postgres) fn text(&self, column: usize) -> Option<&str> {
        self.0.try_get(column).ok().flatten()
    }

    pub(in crate::store::postgres) fn is_true(&self, column: usize) -> bool {
        self.text(column) == Some("t")
    }
}

impl Connection {
    pub(in crate::store::postgres) async fn session(
        &self,
        config: &Config,
        channel: &str,
    ) -> Result<Session, StoreError> {
        // `reset_val` comes from the startup packet. A pooler opens its server connections with its own
        // packet, and only sets the client's name afterwards.
        let query = format!(
            "SELECT
                current_setting('transaction_read_only') = 'on',
                (SELECT reset_val FROM pg_catalog.pg_settings WHERE name = 'application_name'),
                {INSTALLED_PARTS}, {MISSING_GRANTS}, {GRANT_TO_CREATE}, {IS_CURRENT},
                EXISTS (SELECT FROM pg_catalog.pg_namespace WHERE nspname = 'distlock')"
        );
        let row = self.query_row(&query).await?;
        Ok(Session {
            is_read_only: row.is_true(0),
            is_direct: !config.has_pooler && row.text(1).is_some_and(|name| name.starts_with(channel)),
            schema: SchemaState::new(row.text(2).unwrap_or_default(), row.is_true(5)),
            has_namespace: row.is_true(6),
            missing_grants: row.text(3).map(str::to_owned),
            grant_to_create: row.text(4).ok_or_else(unexpected)?.to_owned(),
        })
    }

    /// Runs a query about the server that returns one row.
    pub(in crate::store::postgres) async fn query_row(&self, query: &str) -> Result<Row, StoreError> {
        let messages = self.client.simple_query(&format!("{OWN_SETTINGS}; {query}")).await;
        // The first row is that of `OWN_SETTINGS`.
        let mut rows =
            messages.map_err(login_errors::of_query)?.into_iter().filter_map(|message| match message {
                SimpleQueryMessage::Row(row) => Some(Row(row)),
                _ => None,
            });
        rows.nth(1).ok_or_else(unexpected)
    }

    /// Creates or upgrades the schema if that is needed and allowed.
    pub(super) async fn ensure_schema(
        &mut self,
        session: &Session,
        config: &Config,
    ) -> Result<(), StoreError> {
        self.check_schema(session, config).await?;
        if session.schema != SchemaState::Current {
            self.run_script(session).await?;
        }
        let has_seen_schema = config.has_seen_schema.swap(true, Ordering::Relaxed);
        if has_seen_schema && session.schema == SchemaState::Absent {
            events::schema_recreated(&self.address);
        }
        self.has_schema = true;
        Ok(())
    }

    /// Checks that the schema is usable, or that it is safe to create or upgrade. Changes nothing.
    pub(in crate::store::postgres) async fn check_schema(
        &self,
        session: &Session,
        config: &Config,
    ) -> Result<(), StoreError> {
        let may_change = config.schema_mode == SchemaMode::Create;
        let checked = match (&session.schema, &session.missing_grants) {
            (SchemaState::Damaged(missing), _) => Err(schema::errors::damaged(missing)),
            (SchemaState::Absent, _) if may_change => self.check_creation(session, config).await,
            (SchemaState::Absent, _) => Err(schema::errors::creation_is_off()),
            (_, Some(grants)) => Err(schema::errors::missing_grants(grants)),
            (SchemaState::Outdated, None) if !may_change => Err(schema::errors::upgrade_is_off()),
            (SchemaState::Outdated | SchemaState::Current, None) => return Ok(()),
        };
        // A restore passes through each of the states above, and fails if it finds its objects already there. If the
        // role may not read `pg_stat_activity`, assume that there is no restore.
        if self.query_row(IS_RESTORING).await.is_ok_and(|row| row.is_true(0)) {
            return Err(schema::errors::restoring());
        }
        checked
    }

    async fn check_creation(&self, session: &Session, config: &Config) -> Result<(), StoreError> {
        // A schema that was in use and is now empty is probably being restored, for example by `psql`.
        if session.has_namespace && config.has_seen_schema.load(Ordering::Relaxed) {
            return Err(schema::errors::damaged(&["all tables and routines".to_owned()]));
        }
        match self.query_row(PUBLICATION_FOR_ALL_TABLES).await?.text(0) {
            Some(publication) => Err(schema::errors::published(publication)),
            None => Ok(()),
        }
    }

    async fn run_script(&self, session: &Session) -> Result<(), StoreError> {
        // The script runs under its own advisory lock, and only if no other process was faster. Replacing
        // that process's routines would fail for another role.
        //
        // The commit does not wait for a synchronous standby. The first grant does, and follows it in the WAL.
        let create = format!(
            "DO $create$ BEGIN
                {OWN_TRANSACTION};
                PERFORM pg_catalog.set_config('synchronous_commit', 'local', true);
                PERFORM pg_catalog.pg_advisory_xact_lock(1684824939, -1);
                IF NOT {IS_CURRENT} THEN EXECUTE $script${SCRIPT}$script$; END IF;
            END $create$"
        );
        self.client.batch_execute(&create).await.map_err(|error| match (error.code(), &session.schema) {
            (Some(&SqlState::INSUFFICIENT_PRIVILEGE), SchemaState::Absent) => {
                schema::errors::cannot_create(&session.grant_to_create)
            }
            (Some(&SqlState::INSUFFICIENT_PRIVILEGE), _) => schema::errors::cannot_upgrade(),
            _ => errors::of_setup(error),
        })
    }
}
