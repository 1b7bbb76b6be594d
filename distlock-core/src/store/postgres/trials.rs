//! Tries what a lock needs, for the diagnosis. No trial changes any data, or leaves a statement running.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::{connection::Connection, errors, schema::VERSION, worker::new_channel};
use crate::types::error::StoreError;

/// Acquires, renews, completes and releases a lock, and rolls all of that back.
pub(super) async fn lock(connection: &Connection) -> Result<(), StoreError> {
    let name = new_channel();
    let trial = format!(
        "DO $$
        DECLARE
            replies text[];
        BEGIN
            -- Even a commit whose changes were all rolled back would wait for a synchronous standby.
            PERFORM set_config('synchronous_commit', 'off', true);
            BEGIN
                SELECT outcome.replies INTO replies FROM distlock.apply_{VERSION}(
                    actions => '{{acquire,renew,create_record}}', key_ids => array_fill(sha256('{name}'), '{{3}}'),
                    lock_keys => array_fill('{name}'::bytea, '{{3}}'), callers => array_fill('{name}'::text, '{{3}}'),
                    leases_ms => '{{60000,60000,60000}}', permit_counts => '{{1}}', lease_permits => '{{NULL,0,0}}',
                    are_fenced => '{{true}}', waits_us => NULL, windows_ms => '{{NULL,NULL,60000}}',
                    payloads => array_fill(''::bytea, '{{3}}'), expected_runs => NULL,
                    must_release => '{{NULL,NULL,true}}', own_channel => NULL, isolates => true, slots => NULL,
                    are_first => NULL
                ) AS outcome;
                RAISE SQLSTATE 'DL000';
            EXCEPTION WHEN SQLSTATE 'DL000' THEN
            END;
            IF replies[2:] <> ARRAY['yes', 'yes yes'] AND NOT replies && ARRAY['blocked', 'blocked_rows'] THEN
                RAISE 'the lease was not found after it had been granted';
            END IF;
        END $$;
        SELECT true"
    );
    connection.query_row(&trial).await.map(drop)
}

/// Listens on a channel, and sends a notification to it. The connection must be direct.
pub(super) async fn notifications(connection: &Connection) -> Result<(), StoreError> {
    let channel = new_channel();
    connection.client.batch_execute(&format!("LISTEN {channel}")).await.map_err(errors::of_setup)?;
    // A commit with NOTIFY needs a server-wide lock, which a commit that waits for a standby can hold.
    let notify = format!(
        "SELECT set_config('synchronous_commit', 'off', true), set_config('lock_timeout', '1s', true),
            pg_notify('{channel}', '')"
    );
    connection.query_row(&notify).await.map(drop)
}

/// Only a commit that has written WAL waits for a standby. A message that was rolled back is WAL, but reaches no table
/// and no subscriber. `statement_timeout` only covers the commit because it is inside the statement.
const EMPTY_COMMIT: &str = "DO $$ BEGIN
    IF pg_catalog.current_setting('synchronous_commit') = 'off' THEN
        PERFORM pg_catalog.set_config('synchronous_commit', 'on', true);
    END IF;
    BEGIN
        PERFORM pg_catalog.pg_logical_emit_message(true, 'distlock'::text, ''::text);
        RAISE SQLSTATE 'DL000';
    EXCEPTION WHEN SQLSTATE 'DL000' THEN
    END;
    COMMIT;
END $$";

/// Returns whether the synchronous standbys confirm a commit within `limit`.
///
/// A backend that waits for a standby does not notice a closed socket, so the server has to end the wait, even if this
/// process is killed. That takes a setting of the session, so the connection must be direct.
pub(super) async fn synchronous_commit(connection: &Connection, limit: Duration) -> Result<bool, StoreError> {
    // The setting is a 32-bit number of milliseconds.
    let limit = limit.min(Duration::from_secs(86_400));
    let limit_ms = limit.as_nanos().div_ceil(1_000_000);
    let trial = async {
        connection.query_row(&format!("SELECT set_config('statement_timeout', '{limit_ms}', false)")).await?;
        let started = Instant::now();
        connection.client.batch_execute(EMPTY_COMMIT).await.map_err(errors::of_setup)?;
        // The server also reports success if the timeout has ended the wait.
        Ok(started.elapsed() < limit)
    };
    timeout(3 * limit, trial).await.map_err(|_| StoreError::timed_out())?
}
