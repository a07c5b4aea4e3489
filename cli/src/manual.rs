//! `quorate completions` and `quorate man`: both are made from the command line's own definition.

use std::fs;
use std::path::Path;

use clap_complete::Shell;

use crate::exit::{CliFailure, CliResult};
use crate::{args, output};

/// Prints the completion script for a shell.
pub(crate) fn completions(shell: Shell) -> CliResult {
    // The generator panics where it cannot write, as into a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut args::command(), "quorate", &mut script);
    output::emit(&String::from_utf8_lossy(&script))
}

/// Writes a page for each command.
pub(crate) fn man(folder: &Path) -> CliResult {
    let name = folder.display();
    fs::create_dir_all(folder)
        .and_then(|()| clap_mangen::generate_to(args::command(), folder))
        .map_err(|error| {
            CliFailure::error(format!("cannot write into {name}: {error}; name another folder"))
        })?;
    output::note(&format!("pages written; begin with: man {}", folder.join("quorate.1").display()));
    Ok(())
}
