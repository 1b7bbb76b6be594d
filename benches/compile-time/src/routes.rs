//! Measures what a lock adds to a library crate with axum routes. Its dependencies are compiled beforehand.

use std::{error::Error, fs, path::Path, process::Command};

use crate::sources::{self, ROUTES};

type Outcome<T> = Result<T, Box<dyn Error>>;

const ROUNDS: usize = 5;
const FURTHER_ROUTES: usize = 10;

pub fn measure(directory: &Path, distlock: &Path) -> Outcome<()> {
    let manifest = format!(
        "[package]\nname = \"routes\"\nedition = \"2024\"\n[workspace]\n[dependencies]\n\
         axum = {{ version = \"0.8\", default-features = false }}\n\
         distlock = {{ path = {distlock:?}, features = [\"axum\", \"replay\"] }}\n"
    );
    fs::create_dir_all(directory.join("src"))?;
    fs::write(directory.join("Cargo.toml"), manifest)?;
    fs::copy(distlock.join("Cargo.lock"), directory.join("Cargo.lock"))?;
    build(directory, "", 1, &[])?;

    let mut shortest = [f64::MAX; ROUTES.len()];
    for _ in 0..ROUNDS {
        for (case, shortest) in ROUTES.iter().zip(&mut shortest) {
            let before = cpu_seconds_of_children()?;
            build(directory, case, 1, &[])?;
            *shortest = shortest.min(cpu_seconds_of_children()? - before);
        }
    }
    println!("CPU time for the release build of one route, shortest of {ROUNDS} rounds");
    for (case, time) in ROUTES.iter().zip(shortest) {
        println!("  {case:<72} {time:>6.2} s {:>6.2} of no lock", time / shortest[0]);
    }

    let mut lines = Vec::new();
    for case in ROUTES {
        let further = llvm_lines(directory, case, 1 + FURTHER_ROUTES)? - llvm_lines(directory, case, 1)?;
        lines.push(further as f64 / FURTHER_ROUTES as f64);
    }
    println!("unoptimised LLVM lines that the lock adds to each further route");
    for (case, total) in ROUTES.iter().zip(&lines).skip(1) {
        let added = total - lines[0];
        println!("  {case:<72} {added:>6.0} {:>8.2} of a plain lock", added / (lines[1] - lines[0]));
    }
    Ok(())
}

/// Writes the crate with this many routes, and builds it. Only that crate gets the `flags` for rustc.
fn build(directory: &Path, case: &str, routes: usize, flags: &[&str]) -> Outcome<()> {
    fs::write(directory.join("src/lib.rs"), sources::routes(case, routes)?)?;
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["rustc", "--release", "--quiet", "--"]).args(flags).current_dir(directory);
    if cargo.status()?.success() { Ok(()) } else { Err(format!("`{case}` does not compile").into()) }
}

/// Counts the instructions in the bodies of all functions.
fn llvm_lines(directory: &Path, case: &str, routes: usize) -> Outcome<usize> {
    build(directory, case, routes, &["--emit=llvm-ir=routes.ll", "-Copt-level=0", "-Ccodegen-units=1"])?;
    let code = fs::read_to_string(directory.join("routes.ll"))?;
    Ok(code.lines().filter(|line| line.starts_with("  ") && !line.starts_with("   ")).count())
}

/// Returns the sum of `cutime` and `cstime`, which Linux reports in hundredths of a second.
fn cpu_seconds_of_children() -> Outcome<f64> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    Ok(stat.split(' ').skip(15).take(2).map(str::parse::<f64>).sum::<Result<f64, _>>()? / 100.0)
}
