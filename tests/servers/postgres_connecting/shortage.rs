//! The process has no descriptor to spare when it reads its certificates.

use distlock::LockManager;

use super::{
    assert_works,
    certificates::{Ca, file, named_url},
    patient,
};
use crate::shortage::{Child, NO_DESCRIPTOR, Shortage, assert_transient};

/// Asserts that `build` fails with a transient error during the shortage, and returns a manager that was built later.
fn build_twice(url: &str) -> LockManager {
    let shortage = Shortage::of_descriptors(0);
    assert_transient(&patient(url).build(), NO_DESCRIPTOR);
    drop(shortage);
    patient(url).build().unwrap()
}

#[tokio::test]
async fn unreadable_cas_fail_the_build_with_a_transient_error() {
    if let Some(url) = Child::url() {
        return assert_works(&build_twice(&url)).await;
    }
    let ca = Ca::new("ca");
    let server = ca.server("");
    let roots = file(&server, "ca.pem", &ca.pem());
    for parameters in ["sslmode=verify-full".to_owned(), format!("sslrootcert={roots}")] {
        let mut child = Child::without_environment();
        child.0.env("HOME", server.socket_directory()).env("SSL_CERT_FILE", &roots);
        let test = concat!(module_path!(), "::unreadable_cas_fail_the_build_with_a_transient_error");
        child.run(test, &named_url(&server, &parameters));
    }
}

/// With `~/.postgresql/root.crt`, this mode verifies the server. Without HOME, finding that file takes a descriptor.
#[test]
fn a_failed_lookup_of_the_home_directory_does_not_turn_verification_off() {
    if let Some(url) = Child::url() {
        return drop(build_twice(&url));
    }
    let test =
        concat!(module_path!(), "::a_failed_lookup_of_the_home_directory_does_not_turn_verification_off");
    Child::without_environment().run(test, "postgres://app@127.0.0.1/shop?sslmode=require");
}
