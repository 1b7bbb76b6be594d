//! The process has no descriptor to spare when it reads its certificates, or looks up the server's name.

use super::{Directory, certificates::Authority, works};
use crate::{
    long_timeouts,
    shortage::{Child, NO_DESCRIPTOR, Shortage, assert_transient},
};

#[tokio::test]
async fn connecting_with_tls_fails_with_transient_errors_until_there_are_enough_descriptors() {
    if let Some(url) = Child::url() {
        let connect = || long_timeouts::builder().url(&url).connect();
        // Each round lets the call get one step further.
        for spare in 0.. {
            let shortage = Shortage::of_descriptors(spare);
            let connected = connect().await;
            drop(shortage);
            match connected {
                Ok(locks) => return works(&locks).await,
                // The resolver of the C library may hide the cause.
                failed => assert_transient(&failed, if spare == 0 { NO_DESCRIPTOR } else { "" }),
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
