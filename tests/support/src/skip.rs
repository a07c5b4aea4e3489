//! Reports a test that this machine cannot run.

use std::fmt::Display;
use std::io::Write as _;

/// Reports that the current test, or a part of it, is skipped. `scripts/test.sh` counts these lines.
///
/// # Panics
/// If the variable `CI` is set, because CI must run every test.
#[track_caller]
pub fn skip(reason: impl Display) {
    let in_ci = std::env::var_os("CI").is_some_and(|value| !value.is_empty() && value != "false");
    assert!(!in_ci, "CI may not skip a test: {reason}");
    let line = format!("\nSKIPPED {}: {reason}\n", std::thread::current().name().unwrap_or("test"));
    // The test harness would capture and hide the output of `eprintln!`.
    std::io::stderr().write_all(line.as_bytes()).expect("cannot write to stderr");
}
