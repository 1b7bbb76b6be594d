//! Every error says what is wrong, with the key and without secrets.

use std::{
    error::Error,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use distlock::{LockError, LockManager, StoreError, StoreErrorKind};
use test_support::{RedisServer, RewritingProxy};
use tokio::net::TcpStream;

use super::bad_input::refused;
use crate::long_timeouts;

#[test]
fn an_error_is_cloned_sent_and_shared() {
    fn is_an_error_type<T: Error + Clone + Send + Sync + 'static>() {}
    is_an_error_type::<LockError>();
}

#[test]
fn a_password_is_never_shown() {
    let url = "redis://user:hunter2@localhost/notanumber";
    let error = LockManager::builder().url(url).build().unwrap_err();
    let builder = LockManager::builder().url("redis://user:hunter2@localhost/");
    let shown = format!("{error} {error:?} {builder:?}") + &format!("{:?}", builder.build().unwrap());
    assert!(!shown.contains("hunter2"), "{shown}");
}

#[tokio::test]
async fn no_text_shows_an_owner_token() {
    let server = RedisServer::start();
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    let guard = locks.lock("order:42").acquire().await.unwrap();
    let value: String = server.command(&["GET", "lock:order:42"]).await;
    let (token, label) = value.split_once(' ').unwrap();
    assert!(token.len() == 36 && !label.is_empty(), "{value}");
    let busy = refused(locks.lock("order:42")).await;
    let before = format!("{guard:?} {locks:?} {busy} {busy:?}");
    server.command::<()>(&["SET", "lock:order:42", "another owner"]).await;
    let lost = guard.renew().await.unwrap_err();
    let after = format!("{guard:?} {lost} {lost:?}");
    for secret in [token, &token.replace('-', ""), "another owner"] {
        assert!(!before.contains(secret) && !after.contains(secret), "{before} {after}");
    }
    assert!(lost.to_string().contains("`order:42` was lost"), "{lost}");
}

/// The server has renamed the command since it was checked. Its error repeats the arguments, and the owner
/// token is one of them.
#[tokio::test]
async fn an_unknown_command_is_named_without_its_arguments() {
    let server = RedisServer::start();
    let is_renamed = Arc::new(AtomicBool::new(false));
    let renamed = Arc::clone(&is_renamed);
    let proxy = RewritingProxy::to(server.port(), move |mut words| {
        if renamed.load(Ordering::Relaxed) && words[0] == b"SET" {
            words[0] = b"RENAMED".to_vec();
        }
        words
    })
    .await;
    let locks = long_timeouts::connect(proxy.url()).await.unwrap();
    is_renamed.store(true, Ordering::Relaxed);
    let error = refused(locks.lock("order:42")).await;
    let shown = format!("{error} {error:?}");
    assert!(error.to_string().contains("RENAMED"), "{error}");
    assert!(!shown.contains("args beginning") && !shown.contains("lock:order:42"), "{shown}");
}

#[tokio::test]
async fn errors_name_the_key_and_read_as_sentences() {
    let locks = LockManager::in_memory();
    let guard = locks.lock("order:42").acquire().await.unwrap();
    let busy = refused(locks.lock("order:42")).await;
    let nested = guard.run(async { refused(locks.lock("order:42")).await }).await.unwrap();
    for (error, part) in [(&busy, "busy"), (&nested, "already held by this call chain")] {
        let text = error.to_string();
        assert!(text.contains("`order:42`") && text.contains(part), "{text}");
        assert!(!text.ends_with('.') && text.starts_with(char::is_lowercase), "{text}");
        assert!(!text.contains("lock:order"), "the namespace is not shown: {text}");
        assert_eq!(error.key(), "order:42");
        assert_eq!(format!("{error:?}"), text);
        assert!(format!("{error:#?}").contains("\n    key: \"order:42\","), "{error:#?}");
    }
    let shown = format!("{guard:?}");
    assert!(shown.contains("order:42") && !shown.contains("Owner"), "{shown}");
    let io: std::io::Error = busy.into();
    assert_eq!(io.kind(), std::io::ErrorKind::WouldBlock);
    assert!(io.get_ref().is_some_and(<dyn Error + Send + Sync>::is::<LockError>));
}

/// What `unwrap`, and a `main` that returns the error, show.
#[tokio::test]
async fn an_error_and_its_sources_say_everything_once() {
    let mut down = RedisServer::start();
    let (url, port) = (down.url(), down.port());
    down.stop();
    let full = RedisServer::start();
    let _client = TcpStream::connect(("127.0.0.1", full.port())).await.unwrap();
    full.command::<()>(&["CONFIG", "SET", "maxclients", "1"]).await;
    let mut errors: Vec<Box<dyn Error>> = Vec::new();
    for url in [url, full.url(), format!("redlock://127.0.0.1:{port}")] {
        errors.push(long_timeouts::connect(url).await.unwrap_err().into());
    }
    let cause = || io::Error::other("the disk is full");
    for message in ["nothing was written".to_owned(), cause().to_string()] {
        errors.push(StoreError::new(StoreErrorKind::Unavailable, message).with_source(cause()).into());
    }
    for error in errors {
        let shown = format!("{error:?}");
        let (mut said, mut next) = (Vec::new(), Some(&*error));
        while let Some(error) = next {
            said.push(error.to_string());
            next = error.source();
        }
        assert_eq!(shown, said.join(": "));
        for (at, text) in said.iter().enumerate() {
            assert!(!said[..at].iter().any(|before| before.contains(text)), "`{text}` is repeated: {shown}");
        }
    }
}

#[tokio::test]
async fn a_key_cannot_change_the_text_around_it() {
    let locks = LockManager::in_memory();
    let key = "a\n\u{1b}[2J\u{202e}b \u{e9}";
    let _held = locks.lock(key).acquire().await.unwrap();
    let text = refused(locks.lock(key)).await.to_string();
    assert!(text.contains(r"`a\n\u{1b}[2J\u{202e}b é`"), "{text}");
}
