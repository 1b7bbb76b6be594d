//! Writes a small sample of each generated crate for `tests/samples.rs`.

use std::{env, error::Error, fmt::Write, fs, path::Path};

#[path = "src/sources.rs"]
#[expect(dead_code, reason = "the samples use this package's dependencies")]
mod sources;

fn main() -> Result<(), Box<dyn Error>> {
    let mut samples = String::new();
    for case in &sources::CASES {
        let (name, source) = (case.name, case.source(2)?);
        writeln!(samples, "mod {name}_functions {{ {source} #[test] fn compile() {{ drop(all()); }} }}")?;
    }
    for (number, case) in sources::ROUTES.iter().enumerate() {
        let source = sources::routes(case, 2)?;
        writeln!(samples, "mod routes_{number} {{ {source} #[test] fn compile() {{ drop(router()); }} }}")?;
    }
    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join("samples.rs"), samples)?)
}
