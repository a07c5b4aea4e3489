//! Small libraries that are loaded into a process, to answer for calls of the system.

use std::io::{self, Error};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Compiles C source into a library in `home`.
pub(super) fn build(home: &Path, name: &str, text: &str) -> io::Result<PathBuf> {
    if !cfg!(target_os = "linux") {
        return Err(Error::other("only Linux lets a library answer for the system"));
    }
    let (source, library) = (home.join(format!("{name}.c")), home.join(format!("{name}.so")));
    std::fs::write(&source, text)?;
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-O1", "-o"]).arg(&library).arg(&source).arg("-ldl");
    if !compiler.status()?.success() {
        return Err(Error::other("the C compiler refuses the library"));
    }
    Ok(library)
}
