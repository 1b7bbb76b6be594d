//! `testing::errors`: what a program makes of each error.

use std::time::Duration;

use distlock::{LockError, LostReason, Setting, StoreError, StoreErrorKind, testing::errors};

#[test]
fn a_program_can_make_each_error_and_see_how_it_answers() {
    let store = |kind| errors::store("order:42", StoreError::new(kind, "10.0.0.7:6379: refused"));
    for (error, status, begins) in [
        (errors::busy("order:42"), 409, "lock on `order:42` is busy: held by other-host:4242"),
        (errors::already_done("order:42"), 409, "`order:42` was already completed"),
        (errors::key_reused("order:42"), 422, "idempotency key `order:42` was already used"),
        (errors::lost("order:42", LostReason::Expired), 500, "lock on `order:42` was lost"),
        (store(StoreErrorKind::Unreachable), 503, "lock store error for `order:42`: 10.0.0.7"),
        (store(StoreErrorKind::Unfit), 500, "lock configuration error for `order:42`: 10.0.0.7"),
        (errors::reentrant("order:42"), 500, "lock on `order:42` is already held by this call chain"),
        (errors::invalid_key(), 500, "invalid lock key ``: the key is empty"),
        (errors::invalid_duration("order:42", Setting::Ttl, Duration::ZERO), 500, "invalid ttl 0ns"),
        (errors::no_manager("order:42"), 500, "no lock manager"),
        (errors::config("no such host"), 500, "lock configuration error: no such host"),
    ] {
        assert!(error.to_string().starts_with(begins), "{error}");
        assert_eq!(error.problem().status(), status, "{error}");
        let public = error.public_message();
        let is_shown = |secret: &&str| public.contains(secret);
        assert_eq!(["order", "other-host", "10.0.0.7"].iter().find(|secret| is_shown(secret)), None);
    }
}

#[test]
fn a_field_of_an_error_can_be_set() {
    let mut error = errors::busy("order:42");
    if let LockError::Busy { remaining, .. } = &mut error {
        *remaining = Some(Duration::from_secs(2));
    }
    assert_eq!(error.problem().retry_after(), Some(Duration::from_secs(2)));
}
