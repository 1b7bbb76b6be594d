//! The process has no descriptor to spare when it reads its certificates, looks up a name, or connects.

use test_support::RedisServer;

use super::{Directory, certificates::Authority, works};
use crate::{
    long_timeouts,
    shortage::{Child, NO_DESCRIPTOR, Shortage, assert_transient, start_background_thread},
};

#[tokio::test]
async fn connecting_with_tls_fails_with_transient_errors_until_there_are_enough_descriptors() {
    if let Some(url) = Child::url() {
        let connect = || long_timeouts::builder().url(&url).connect();
        start_background_thread();
        for spare in 0.. {
            let shortage = Shortage::of_descriptors(spare);
            let connected = connect().await;
            drop(shortage);
            match connected {
                Ok(locks) => return works(&locks).await,
                failed if spare == 0 && url.contains("cacert") => assert_transient(&failed, NO_DESCRIPTOR),
                // The resolver of the C library may hide the cause.
                failed => assert_transient(&failed, ""),
            }
        }
    }
    let (authority, files) = (Authority::new(), Directory::new());
    let tls = authority.server_with("localhost", "no");
    let roots = files.write("ca.pem", &authority.pem());
    let url = tls.url().replace("127.0.0.1", "localhost");
    for url in [url.clone(), format!("{url}?cacert={roots}")] {
        let mut child = Child::without_environment();
        child.0.env("SSL_CERT_FILE", &roots);
        let test = concat!(
            module_path!(),
            "::connecting_with_tls_fails_with_transient_errors_until_there_are_enough_descriptors"
        );
        child.run(test, &url);
    }
}

/// Only `connect` checks that the nodes are different servers, so it must not skip one for a local reason.
#[tokio::test]
async fn connecting_to_redlock_fails_without_a_descriptor_for_each_node() {
    if let Some(url) = Child::url() {
        start_background_thread();
        let shortage = Shortage::of_descriptors(2);
        assert_transient(&long_timeouts::connect(&url).await, NO_DESCRIPTOR);
        drop(shortage);
        return works(&long_timeouts::connect(&url).await.unwrap()).await;
    }
    let nodes = [(); 3].map(|()| RedisServer::start());
    let hosts = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port())).join(",");
    let test = concat!(module_path!(), "::connecting_to_redlock_fails_without_a_descriptor_for_each_node");
    Child::without_environment().run(test, &format!("redlock://{hosts}?restart_delay=0s"));
}
