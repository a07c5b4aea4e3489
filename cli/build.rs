//! Finds the git commit that `quorate --version` prints, and sets the linker flags.

use std::path::Path;
use std::process::Command;

#[path = "../common/engine/link_mimalloc.rs"]
mod link_mimalloc;

fn main() {
    link_mimalloc::main();
    // Builds outside a git checkout, such as the container image, set the commit in this variable.
    println!("cargo:rerun-if-env-changed=QUORATE_COMMIT");
    let given = std::env::var("QUORATE_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = given.or_else(checked_out_commit).unwrap_or_else(|| "unknown".to_owned());
    println!("cargo:rustc-env=QUORATE_BUILD_COMMIT={commit}");
}

/// Returns the commit of this checkout, and makes cargo rerun this script if the commit changes.
fn checked_out_commit() -> Option<String> {
    // Check that git tracks this file: an unpacked source archive may lie inside some other
    // repository, whose commit would be the wrong one.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    for name in ["HEAD", "logs/HEAD"] {
        let path = git(&["rev-parse", "--git-path", name])?;
        if Path::new(&path).exists() {
            println!("cargo:rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=7", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok().filter(|_| output.status.success())?;
    Some(text.trim().to_owned())
}
