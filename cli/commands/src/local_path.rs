//! Refuses a name that was meant as something other than a local path, before it becomes a file or
//! a directory in the working directory.
//!
//! Only the start of a relative path can be misread, so a leading `./` makes any name local.

use std::path::{Path, PathBuf};

use clap::ArgMatches;

use crate::exit::{CliFailure, CliResult};

/// Checks every path on a command line that does not exist yet.
///
/// # Errors
/// A path was probably meant as something else.
pub fn check_arguments(matches: &ArgMatches) -> CliResult {
    let paths = matches.ids().filter_map(|id| matches.try_get_many::<PathBuf>(id.as_str()).ok()?);
    paths.flatten().try_for_each(|path| check_new(path).map_err(CliFailure::error))?;
    matches.subcommand().map_or(Ok(()), |(_, matches)| check_arguments(matches))
}

/// Like [`check`], but accepts a path that exists, so that a node still finds its data there.
pub(crate) fn check_new(path: &Path) -> Result<(), String> {
    check(path).or_else(|why| if path.exists() { Ok(()) } else { Err(why) })
}

/// Fails if `path` looks like a remote location, or like something that a shell should have
/// expanded.
pub(crate) fn check(path: &Path) -> Result<(), String> {
    let name = path.to_string_lossy();
    let first = name.split('/').next().unwrap_or_default();
    let why = if first.starts_with('~') {
        "begins with `~`, which is not expanded here: write the full path"
    } else if first.starts_with(['$', '%']) {
        "begins with a variable, which is not expanded here: write the full path"
    } else if is_remote(first) || name.starts_with("s3//") {
        "looks like a remote location: mount that storage and name its directory"
    } else {
        return Ok(());
    };
    Err(format!("`{name}` {why}, or `./{name}` if you mean that name in the working directory"))
}

/// Recognizes `SCHEME:`, `USER@HOST:` and `\\SERVER`. The colon in a time of day is none of these.
fn is_remote(first_component: &str) -> bool {
    let Some((before, after)) = first_component.split_once(':') else {
        return first_component.starts_with(r"\\");
    };
    let hours = before.bytes().rev().take_while(u8::is_ascii_digit).count();
    let minutes = after.bytes().take_while(u8::is_ascii_digit).count();
    hours < 2 || minutes != 2 || before.contains('@')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_were_meant_as_something_else_are_refused() {
        let mistakes = r"s3:vault/prod s3:/vault s3//vault gs://vault file:///srv user@host:/path
            nas:backups nas01:/srv 10.0.0.11:9000/vault [::1]:/srv C:\data \\nas\share ~ ~/data
            ~ada/data $HOME/data ${STATE}/data %S/data";
        for name in mistakes.split_whitespace() {
            let local = format!("./{name}");
            assert!(check(name.as_ref()).is_err_and(|why| why.contains(&local)), "{name}");
            assert_eq!(check(local.as_ref()), Ok(()));
        }
        let paths = "data ../data /srv/a:b - s3/vault data~ ada@work dump-2027-01-09T18:30:05.tsv";
        for name in paths.split(' ').chain([""]) {
            assert_eq!(check(name.as_ref()), Ok(()));
        }
    }
}
