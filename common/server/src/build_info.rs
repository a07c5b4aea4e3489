//! The version of this program and the commit that it was built from.
//!
//! The binary sets the commit at startup. Compiling it into this crate would rebuild the whole
//! workspace after every commit.

use std::sync::OnceLock;

/// The release version.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&'static str> = OnceLock::new();

/// Records the commit. Only the first call has an effect.
pub fn set_commit(commit: &'static str) {
    let _ = COMMIT.set(commit);
}

/// Returns the abbreviated commit hash, or `unknown`.
pub fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or("unknown")
}

/// Returns the version with the commit as semver build metadata, such as `0.1.1+1a2b3c4`.
pub fn version_with_commit() -> String {
    format!("{VERSION}+{}", commit())
}
