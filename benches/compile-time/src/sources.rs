//! Generates the code that the benchmark compiles. `build.rs` uses this module too.

use std::fmt::{self, Write};

pub struct Case {
    pub name: &'static str,
    pub dependencies: &'static str,
    function: fn(usize) -> String,
}

pub const CASES: [Case; 4] = [
    Case { name: "plain", dependencies: "", function: |n| function("", n) },
    Case {
        name: "instrument",
        dependencies: "tracing = { version = \"0.1\", features = [\"attributes\"] }",
        function: |n| function("#[tracing::instrument]", n),
    },
    Case { name: "async_trait", dependencies: "async-trait = \"0.1\"", function: method },
    Case {
        name: "distributed_lock",
        dependencies: "",
        function: |n| {
            function(
                "#[distlock::distributed_lock(key = \"order:{order_id}:{name}\", ttl = 30, wait = \"2s\")]",
                n,
            )
        },
    },
];

const SIGNATURE: &str = "(order_id: u64, name: &'static str) -> Result<u64, distlock::LockError>";
const CALL: &str = "(7, \"ada\")";

fn body(n: usize) -> String {
    format!("{{ let before = name.len() as u64; step(name).await; Ok(order_id + before + {n}) }}")
}

fn function(attribute: &str, n: usize) -> String {
    format!("{attribute} pub async fn function_{n}{SIGNATURE} {}", body(n))
}

/// A trait and an impl, each with one method.
fn method(n: usize) -> String {
    format!(
        "#[async_trait::async_trait] pub trait Trait{n} {{ async fn run{SIGNATURE}; }} pub struct Of{n}; \
         #[async_trait::async_trait] impl Trait{n} for Of{n} {{ async fn run{SIGNATURE} {} }}",
        body(n)
    )
}

impl Case {
    /// Returns a crate with this many functions, and `all`, which calls them.
    pub fn source(&self, functions: usize) -> Result<String, fmt::Error> {
        let mut source = String::from("pub async fn step(_: &str) { std::future::ready(()).await }\n");
        let mut calls = String::new();
        for n in 0..functions {
            writeln!(source, "{}", (self.function)(n))?;
            let path = if self.name == "async_trait" {
                format!("<Of{n} as Trait{n}>::run")
            } else {
                format!("function_{n}")
            };
            writeln!(calls, "Box::pin({path}{CALL}),")?;
        }
        let future = "std::pin::Pin<Box<dyn Future<Output = Result<u64, distlock::LockError>>>>";
        writeln!(source, "pub fn all() -> Vec<{future}> {{ vec![{calls}] }}")?;
        Ok(source)
    }
}

/// The attribute's arguments for each kind of route. The first has no attribute, and the second is a plain lock.
pub const ROUTES: [&str; 6] = [
    "",
    r#"key = "a:{id}""#,
    r#"key = "a:{id}", detach"#,
    r#"key = "a:{id}", once = "1h", detach = false"#,
    r#"key = "a:{id}", once = "1h", replay, fingerprint = none, detach = false"#,
    r#"keys = ["a:{id}", "b:{id}"]"#,
];

/// Returns a crate with this many routes of one kind, and `router`, which serves them.
pub fn routes(case: &str, routes: usize) -> Result<String, fmt::Error> {
    let mut source = String::from("use axum::{Router, extract::Path, routing::post};\n");
    let mut router = String::from("Router::new()");
    for n in 0..routes {
        if !case.is_empty() {
            writeln!(source, "#[distlock::distributed_lock({case})]")?;
        }
        writeln!(source, "async fn handler_{n}(Path(id): Path<u64>) -> Result<String, distlock::LockError>")?;
        writeln!(source, "{{ Ok(std::future::ready(id + {n}).await.to_string()) }}")?;
        write!(router, ".route(\"/{n}/{{id}}\", post(handler_{n}))")?;
    }
    writeln!(source, "pub fn router() -> Router {{ {router} }}")?;
    Ok(source)
}
