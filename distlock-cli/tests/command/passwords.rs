//! The CLI shows no part of a password with which it has logged in.

use std::iter::repeat_with;

use test_support::PostgresServer;

use crate::{postgres::call, ui::Ui};

/// Returns a password with `?` and `=`, which looks like a parameter if nobody encodes it.
fn random_password(rng: &mut fastrand::Rng) -> String {
    let mut part = || -> String {
        let symbols = ['?', '=', '@', ':', '+', ',', ';', '!'];
        let char = || if rng.u8(..3) == 0 { symbols[rng.usize(..symbols.len())] } else { rng.uppercase() };
        repeat_with(char).take(4).collect()
    };
    format!("{}?{}={}", part(), part(), part())
}

#[tokio::test]
async fn who_and_ui_show_only_the_server_and_the_database() {
    // The password is sent in clear text, because SCRAM is slow in a debug build.
    let access = "host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 password";
    let server = PostgresServer::start_with(&[], &[("pg_hba.conf", access)]);
    server.execute("CREATE ROLE app SUPERUSER LOGIN").await;
    assert_eq!(call(&format!("{}?response_timeout=20s", server.url()), "run k -- true").await.status, 0);
    let name = format!("127.0.0.1:{}/postgres", server.port());

    let mut rng = fastrand::Rng::with_seed(140);
    for raw in repeat_with(|| random_password(&mut rng)).take(4).chain(["Tr0ub4dor?x=3".to_owned()]) {
        server.execute(&format!("ALTER ROLE app PASSWORD $${raw}$$")).await;
        let encoded = raw.bytes().map(|byte| format!("%{byte:02X}")).collect::<Vec<_>>().concat();
        for password in [raw, encoded] {
            let url = format!("postgres://app:{password}@{name}?connect_timeout=20s&response_timeout=20s");
            let who = call(&url, "who k").await;
            let shown = who.stdout + &who.stderr;
            assert!(shown.contains(&format!("looked for `lock:k` at {name};")), "{url}: {shown}");
            let page = Ui::start(&url, &[]).await;
            assert_eq!(page.first_view().await["servers"], name, "{url}");
        }
    }
}
