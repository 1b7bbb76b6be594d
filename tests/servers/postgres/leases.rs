//! A request only affects its owner's lease, and only while that lease is valid.

use distlock::store::{Acquired, Key, OwnerToken, Store};

use super::{
    LONG,
    database::{Database, LOST, READ_COMMITTED, is_busy, key, sqlstate},
    owners::{Owner, Owners, semaphore},
};

async fn assert_holds_nothing(owner: &Owner<'_>) {
    assert!(!owner.renew().await, "renewed");
    assert!(!owner.mark_done("").await, "recorded");
    assert!(!owner.keep_taken().await, "kept");
    assert!(!owner.release().await, "released");
}

#[tokio::test]
async fn an_expired_lease_cannot_be_renewed_completed_kept_or_released() {
    for owners in Owners::alone_and_batched().await {
        let holder = owners.holder(&key("account")).await;
        holder.expire().await;
        assert_holds_nothing(&holder).await;
    }
}

#[tokio::test]
async fn another_owner_cannot_renew_complete_keep_or_release_a_lease() {
    for owners in Owners::alone_and_batched().await {
        let holder = owners.holder(&key("account")).await;
        assert_holds_nothing(&owners.owner(&holder.key)).await;
        assert!(holder.renew().await);
    }
}

#[tokio::test]
async fn a_repeated_acquire_does_not_shorten_the_other_permits() {
    let owners = Owners::start().await;
    for permits in [2, 65] {
        let key = semaphore(permits);
        let last = owners.fill(&key).await.pop().unwrap();
        owners.store.acquire(&key, &last.token, LONG / 10, false).await.unwrap();
        let other = owners.store.inspect(&key).await.unwrap().unwrap();
        assert!(other.remaining > Some(LONG / 2), "{other:?}");
    }
}

/// A request is sent again after a lost reply, and must recognize its own lease.
#[tokio::test]
async fn a_repeated_acquire_with_once_is_granted_again() {
    let (owners, owner) = (Owners::start().await, OwnerToken::random());
    for _ in 0..2 {
        let acquired = owners.store.acquire_unless_done(&key("job"), &owner, LONG, false).await;
        assert!(matches!(acquired, Ok(Acquired::Granted { .. })), "{acquired:?}");
    }
}

#[tokio::test]
async fn permits_above_the_callers_limit_do_not_count_against_it() {
    let (owners, key) = (Owners::start().await, semaphore(66));
    let holders = owners.fill(&key).await;
    for limit in [2, 65] {
        holders[limit / 2].expire().await;
        assert_eq!(owners.owner(&key.clone().with_permits(limit)).acquire().await, Some(limit / 2));
    }
}

#[tokio::test]
async fn a_break_ends_at_least_also_if_a_transaction_has_checked_the_lease() {
    let db = Database::start().await;
    let lock = db.locks.lock("job").at_least(LONG).acquire().await.unwrap();
    let transaction = db.begin(READ_COMMITTED).await;
    transaction.check(&lock.ticket()).await.unwrap();
    lock.release().await.unwrap();
    db.break_lock("job").await;
    transaction.commit().await;
    assert!(!is_busy(&db.locks, "job").await);
}

#[tokio::test]
async fn a_transaction_that_is_older_than_a_permit_does_not_mark_it_as_lost() {
    let db = Database::start().await;
    let request = db.locks.lock("pool").permits(2);
    let _other = request.clone().acquire().await.unwrap();
    let mut client = db.server.client().await;
    let tx = client.transaction().await.unwrap();
    tx.batch_execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1").await.unwrap();
    let lock = request.acquire().await.unwrap();
    assert_eq!(sqlstate(lock.commit(tx).await), LOST);
    assert!(lock.is_held());
}

/// Returns a key for readers, which take permit 0, and the holder of its permit 1.
async fn beside_a_permit(owners: &Owners) -> (Key, Owner<'_>) {
    let mut holders = owners.fill(&key("catalog").with_permits(2)).await;
    assert!(holders[0].release().await);
    (key("catalog").with_shared(true), holders.remove(1))
}

#[tokio::test]
async fn only_live_readers_are_counted_and_broken_as_readers() {
    let owners = Owners::start().await;
    let (reading, permit) = beside_a_permit(&owners).await;
    let (dead, live) = (owners.holder(&reading).await, owners.holder(&reading).await);
    dead.expire().await;
    let readers = owners.store.inspect(&key("catalog")).await.unwrap().unwrap();
    assert_eq!(readers.readers, Some(1));
    assert!(owners.store.break_lock(&key("catalog"), readers.id().unwrap()).await.unwrap());
    assert_eq!((live.renew().await, permit.renew().await), (false, true));
}

#[tokio::test]
async fn a_break_of_expired_readers_spares_the_readers_after_them() {
    let owners = Owners::start().await;
    let (reading, _permit) = beside_a_permit(&owners).await;
    let earlier = owners.holder(&reading).await;
    let inspected = owners.store.inspect(&key("catalog")).await.unwrap().unwrap();
    earlier.expire().await;
    let later = owners.holder(&reading).await;
    assert!(!owners.store.break_lock(&key("catalog"), inspected.id().unwrap()).await.unwrap());
    assert!(later.renew().await);
}

#[tokio::test]
async fn a_break_does_not_report_success_for_a_reader_that_only_a_transaction_keeps() {
    let db = Database::start().await;
    let lock = db.locks.lock("catalog").shared().acquire().await.unwrap();
    let transaction = db.begin(READ_COMMITTED).await;
    transaction.check(&lock.ticket()).await.unwrap();
    db.expire("leases").await;
    let readers = db.locks.inspect("catalog").await.unwrap().unwrap();
    assert!(!db.locks.break_lock(&readers).await.unwrap());
}

/// Logs how many leases the backend has read so far, around each statement that can change a lease or a waiter.
const LOG_READS: &str = "
    CREATE TABLE reads (transaction text, leases bigint);
    CREATE FUNCTION log_reads() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO public.reads SELECT pg_current_xact_id(), idx_tup_fetch + seq_tup_read
        FROM pg_stat_xact_user_tables WHERE relname = 'leases';
        RETURN NULL;
    END $$;
    CREATE TRIGGER first BEFORE UPDATE OR DELETE ON distlock.leases EXECUTE FUNCTION log_reads();
    CREATE TRIGGER last AFTER UPDATE OR DELETE ON distlock.leases EXECUTE FUNCTION log_reads();
    CREATE TRIGGER last AFTER DELETE ON distlock.waiters EXECUTE FUNCTION log_reads()";

#[tokio::test]
async fn a_release_or_a_failed_renewal_does_not_read_the_other_readers() {
    let (owners, reading) = (Owners::start().await, key("catalog").with_shared(true));
    for _ in 0..50 {
        owners.holder(&reading).await;
    }
    let (reader, writer) = (owners.holder(&reading).await, owners.waiter(&key("catalog")).await);
    owners.db.execute(LOG_READS).await;
    assert!(writer.release().await);
    assert!(reader.release().await);
    assert!(!reader.renew().await);
    let per_request = "SELECT ARRAY(SELECT max(leases) - min(leases) FROM reads GROUP BY transaction)";
    let reads: Vec<i64> = owners.db.value(per_request).await;
    assert!(reads.len() >= 3 && reads.iter().all(|&leases| leases <= 4), "{reads:?}");
}
