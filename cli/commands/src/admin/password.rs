//! `quorate password`: the passwords with which etcd's clients prove a name.
//!
//! A password is hashed here, so it never leaves this process.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use quorate_etcd::core::access::has_any_key;
use quorate_etcd::core::passwords::{self, MAX_PASSWORD_BYTES};
use quorate_proto::access::{AccessRules, Permissions, Principal};
use quorate_proto::wire::access::{Password, PasswordList};
use serde_json::json;

use super::common::AdminArgs;
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::output::{self, Table};
use crate::{duration, terminal};

/// The default lifetime of a token, as in etcd.
const TOKEN_TTL_MS: u64 = 300_000;

/// Manages passwords.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum PasswordCommand {
    /// List the names that have a password
    List(AdminArgs),
    /// Set or replace a name's password, which ends its tokens
    ///
    /// The cluster needs TLS and roles. The name's grants apply as they do to a certificate.
    Set {
        /// The user name, as in a grant
        name: String,
        /// Read the password from this file, or from stdin with -, instead of a prompt
        #[arg(long, value_name = "PATH")]
        file: Option<PathBuf>,
        /// How long a token stays valid without being used [default: as before, or 5m]
        #[arg(long, value_name = "DURATION", value_parser = duration::seconds::<u64>(2..=366 * 86_400))]
        token_ttl: Option<u64>,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Remove a name's password, which ends its tokens
    Remove {
        /// The user name
        name: String,
        #[command(flatten)]
        common: AdminArgs,
    },
}

/// Runs the command.
///
/// # Errors
/// The password cannot be read, or placement does not respond or rejects the change.
pub async fn password(command: PasswordCommand) -> CliResult {
    let (changed, common) = match command {
        PasswordCommand::List(common) => {
            let list = common.connection.placement_client().await?.passwords(0).await?;
            return output::emit(&table(list).render(common.output_args.format()));
        }
        PasswordCommand::Set { name, file, token_ttl, common } => {
            check_name(&name, &common.connection).await?;
            let text = terminal::run_blocking(move || read(file.as_deref())).await??;
            let all = common.connection.placement_client().await?.passwords(0).await?.passwords;
            let before = all.iter().find(|it| it.name == name).map(|it| it.token_ttl_ms);
            let token_ttl_ms = token_ttl.map(|it| it * 1_000).or(before).unwrap_or(TOKEN_TTL_MS);
            let hash = passwords::hash(&text, rand::random());
            (Password { name, hash, token_ttl_ms, ..Password::default() }, common)
        }
        PasswordCommand::Remove { name, common } => {
            (Password { name, ..Password::default() }, common)
        }
    };
    let list = common.connection.placement_client().await?.change_password(&changed).await?;
    output::emit_done(&table(list).render(common.output_args.format()))
}

async fn check_name(name: &str, connection: &ConnectArgs) -> CliResult {
    let grants = connection.placement_client().await?.roles().await?.rules.unwrap_or_default();
    // Names are audited, so etcdctl's NAME:PASSWORD must not pass for one.
    if name.contains(':') && !grants.bindings.iter().any(|grant| grant.name == name) {
        return Err(CliFailure::error(
            "give only the name; the password comes from a prompt or from --file. A name that \
             contains a colon needs its grant first",
        ));
    }
    let rules = AccessRules::try_from(grants).map_err(CliFailure::error)?;
    let permissions = Permissions::new(Principal::Client(vec![name.to_owned()]), Some(&rules));
    if !has_any_key(&permissions) {
        output::note(&format!(
            "warning: {name:?} has no grant on etcd's keys, so its requests for keys are denied; give \
             it one with `quorate role grant NAME=write:etcd:PREFIX`"
        ));
    }
    Ok(())
}

/// Reads the password from a file, from a pipe, or from the terminal. Blocks.
fn read(file: Option<&Path>) -> CliResult<String> {
    let failure = |error| CliFailure::error(format!("cannot read the password: {error}"));
    let source: Box<dyn std::io::Read> = match file {
        None if terminal::can_confirm() => {
            let first = rpassword::prompt_password("Password: ").map_err(failure)?;
            if first != rpassword::prompt_password("Repeat it: ").map_err(failure)? {
                return Err(CliFailure::error("the two passwords differ"));
            }
            return parse(first.as_bytes());
        }
        Some(path) if path != Path::new("-") => {
            Box::new(std::fs::File::open(path).map_err(failure)?)
        }
        Some(_) | None => Box::new(std::io::stdin()),
    };
    // Editors on Windows save UTF-16 or a byte order mark.
    let mut decoder = encoding_rs_io::DecodeReaderBytesBuilder::new();
    let decoded = decoder.strip_bom(true).utf8_passthru(true).build(source);
    let mut bytes = Vec::new();
    decoded.take(2 * MAX_PASSWORD_BYTES as u64).read_to_end(&mut bytes).map_err(failure)?;
    parse(&bytes)
}

/// Returns the password in a file's content, without the line breaks that follow it.
fn parse(content: &[u8]) -> CliResult<String> {
    let text = String::from_utf8_lossy(content);
    let text = text.trim_end_matches(['\r', '\n']);
    let problem = match text.len() {
        0 => "is empty".to_owned(),
        length if length > MAX_PASSWORD_BYTES => format!("has over {MAX_PASSWORD_BYTES} bytes"),
        _ if str::from_utf8(content).is_err() || text.contains('\0') => {
            "is not UTF-8 text".to_owned()
        }
        _ if text.contains(['\r', '\n']) => "has more than one line".to_owned(),
        _ => return Ok(text.to_owned()),
    };
    Err(CliFailure::error(format!("the password {problem}")))
}

fn table(list: PasswordList) -> Table {
    let mut table = Table::new(&["name", "set", "token ttl seconds"]);
    for Password { name, set_ms, token_ttl_ms, .. } in list.passwords {
        table.push(vec![json!(name), json!(output::utc_time(set_ms)), json!(token_ttl_ms / 1_000)]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_holds_one_line_in_any_usual_encoding() {
        let read = |content: &[u8]| {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, content).unwrap();
            read(Some(file.path())).map_err(|failure| failure.message)
        };
        for content in
            [&b" a:b"[..], b" a:b\n", b"\xef\xbb\xbf a:b\r\n", b"\xff\xfe \0a\0:\0b\0\r\0\n\0"]
        {
            assert_eq!(read(content).as_deref(), Ok(" a:b"));
        }
        for (content, problem) in [
            (&b"\n"[..], "empty"),
            (b"a\nb", "one line"),
            (b"\xe9", "UTF-8"),
            (&[b'a'; 9_000], "over"),
        ] {
            assert!(read(content).unwrap_err().contains(problem), "{problem}");
        }
    }
}
