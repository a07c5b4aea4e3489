//! Builds the programs under test, so that no test runs a stale one.

use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

/// Returns the path of the binary under test: `QUORATE_PROGRAM` if it is set, and otherwise the
/// release build, which the first call brings up to date.
///
/// # Panics
/// If the named file does not exist, or the build fails.
pub fn program() -> PathBuf {
    static BUILT: LazyLock<PathBuf> =
        LazyLock::new(|| build(&["--release", "-p", "quorate-cli", "--bin", "quorate"]));
    named("QUORATE_PROGRAM").unwrap_or_else(|| BUILT.clone())
}

/// Returns the path of an example: in the directory `QUORATE_EXAMPLES` if that is set, and otherwise
/// freshly built.
///
/// # Panics
/// If the named directory does not exist, or the build fails.
pub fn example(name: &str) -> PathBuf {
    match named("QUORATE_EXAMPLES") {
        Some(dir) => dir.join(name),
        None => build(&["--workspace", "--example", name]),
    }
}

fn named(variable: &str) -> Option<PathBuf> {
    let path = PathBuf::from(std::env::var_os(variable).filter(|name| !name.is_empty())?);
    assert!(path.exists(), "{variable} names {}, which does not exist", path.display());
    Some(path)
}

/// Builds one executable with Cargo and returns its path.
fn build(target: &[&str]) -> PathBuf {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--locked", "--message-format=json-render-diagnostics"]).args(target);
    // Cargo sets these for the test. Some build scripts track them, and would run again.
    for (name, _) in std::env::vars_os() {
        let prefixes = ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"];
        if prefixes.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            cargo.env_remove(name);
        }
    }
    cargo.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).stderr(std::io::stderr());
    let output = cargo.output().expect("cannot run cargo");
    assert!(output.status.success(), "`cargo build {}` failed", target.join(" "));
    let messages = serde_json::Deserializer::from_slice(&output.stdout);
    messages
        .into_iter::<serde_json::Value>()
        .find_map(|message| Some(message.ok()?["executable"].as_str()?.into()))
        .expect("cargo reported no executable")
}
