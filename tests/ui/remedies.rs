//! The code that a compile error suggests does compile.

use super::compile;

/// A service whose request body is a `String`, which `DetachLayer` does not support.
const OTHER_BODY: &str = "
pub fn serve(locks: distlock::LockManager, router: axum::Router) {
    let mut service = tower::ServiceBuilder::new()/* remedy */.layer(distlock::DetachLayer::new(locks)).service(router);
    drop(tower::Service::call(&mut service, axum::http::Request::new(String::new())));
}";

#[test]
fn the_conversion_of_a_body_for_detach_layer_compiles() {
    let error = compile("other_body", OTHER_BODY);
    let remedy = error.split('`').find(|code| code.starts_with(".map_request("));
    let remedy = remedy.unwrap_or_else(|| panic!("the error has no remedy:\n{error}"));
    assert_eq!(compile("converted_body", &OTHER_BODY.replace("/* remedy */", remedy)), "");
}
