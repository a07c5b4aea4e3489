//! `quorate completions` and `quorate man`, both generated from the command-line definition.

use std::fs;
use std::path::Path;

use clap_complete::Shell;
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::output;

use crate::args;

/// Prints the completion script for a shell.
pub(crate) fn completions(shell: Shell) -> CliResult {
    // Generate into a buffer: the generator panics on write errors, such as a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut args::command(), "quorate", &mut script);
    output::emit(&String::from_utf8_lossy(&script))
}

/// Writes a man page for each command.
pub(crate) fn man(dir: &Path) -> CliResult {
    let name = dir.display();
    fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(args::command(), dir)).map_err(
        |error| {
            CliFailure::error(format!(
                "cannot write into {name}: {error}; choose another directory"
            ))
        },
    )?;
    output::note(&format!(
        "man pages written; start with: man {}",
        dir.join("quorate.1").display()
    ));
    Ok(())
}
