//! A rotation does not have to change both the user name and the password.

use futures_util::stream::{BoxStream, StreamExt};
use redis::{BasicAuth, RedisResult, StreamingCredentialsProvider};
use test_support::{RedisServer, eventually};
use tokio::sync::watch;

use super::{
    SOON, connections,
    credentials::{Rotating, add_user},
    works,
};
use crate::long_timeouts;

/// Splits each `user:password` string of the provider into a user name and a password.
struct Split(Rotating);

impl StreamingCredentialsProvider for Split {
    fn subscribe(&self) -> BoxStream<'static, RedisResult<BasicAuth>> {
        let split = |login: BasicAuth| {
            let (user, password) = login.username().split_once(':').unwrap();
            BasicAuth::new(user.to_owned(), password.to_owned())
        };
        self.0.subscribe().map(move |login| login.map(split)).boxed()
    }
}

#[tokio::test]
async fn a_rotation_can_change_only_the_password_or_only_the_user() {
    let (server, logins) = (RedisServer::start(), watch::Sender::new("first:first"));
    add_user(&server, "first").await;
    let builder = long_timeouts::builder().url(server.url()).credentials(Split(Rotating(logins.subscribe())));
    let locks = builder.connect().await.unwrap();
    // The server does not know this password yet, so the new connection needs the old one.
    logins.send_replace("first:second");
    server.close_connections().await;
    works(&locks).await;

    server.command::<()>(&["ACL", "SETUSER", "first", ">second"]).await;
    server.close_connections().await;
    works(&locks).await;
    add_user(&server, "second").await;
    logins.send_replace("second:second");
    eventually(SOON, async || !connections(&server, "second", true).await.is_empty()).await;
}
