//! Builds `LD_PRELOAD` libraries that override libc functions.

use std::io::{self, Error};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Compiles C source into a library in `home`.
///
/// # Errors
/// If there is no C compiler or no `LD_PRELOAD` support.
pub fn build(home: &Path, name: &str, text: &str) -> io::Result<PathBuf> {
    if !cfg!(target_os = "linux") {
        return Err(Error::other("LD_PRELOAD requires Linux"));
    }
    let (source, library) = (home.join(format!("{name}.c")), home.join(format!("{name}.so")));
    std::fs::write(&source, text)?;
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-O1", "-o"]).arg(&library).arg(&source).arg("-ldl");
    if !compiler.status()?.success() {
        return Err(Error::other("failed to compile the preload library"));
    }
    Ok(library)
}
