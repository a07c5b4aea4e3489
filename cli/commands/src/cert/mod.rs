//! `quorate cert`: manages a private certificate authority and its certificates. Needs no cluster.

mod directory;
mod node;
mod retire;

use std::path::PathBuf;
use std::time::SystemTime;

use quorate_proto::access::ANONYMOUS;
use quorate_proto::tls::{NODE_NAME, read_certificates};
use rustls::pki_types::ServerName;
use serde_json::json;

pub(crate) use self::directory::CertificateHolder;
pub use self::directory::{AUTHORITY, CertificateDir};
pub use self::node::{gateway_tls, node_tls};
use crate::exit::{CliFailure, CliResult};
use crate::output::{self, OutputArgs, Table};

/// Default validity of a certificate, in days.
pub(crate) const DAYS: u32 = 365;
pub(crate) const AUTHORITY_DAYS: u32 = 3_650;
/// A certificate is due for renewal if fewer days than this remain.
pub(crate) const RENEW_DAYS: i64 = 30;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
quorate cert ca
quorate cert node db1 db1.example.com 10.0.0.1
quorate cert client shop
Nodes and commands take the files as --tls-ca, --tls-cert and --tls-key. Keep ca.key off the nodes.")]
pub struct CertArgs {
    /// Directory of the certificates and their keys
    #[arg(long, global = true, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
    #[command(subcommand)]
    command: CertCommand,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum CertCommand {
    /// Create a certificate authority: ca.crt and ca.key
    Ca {
        /// Create a new authority for future signing; ca.crt keeps trusting the previous ones
        #[arg(long)]
        rotate: bool,
        /// Remove the previous authorities from ca.crt, after all their certificates are renewed
        #[arg(long, conflicts_with_all = ["rotate", "days"])]
        retire: bool,
        /// With --retire: proceed even if certificates in the directory would no longer be trusted
        #[arg(long, requires = "retire")]
        force: bool,
        /// Validity in days
        #[arg(long, default_value_t = AUTHORITY_DAYS, value_parser = days_parser())]
        days: u32,
    },
    /// Issue a certificate for a store or placement member
    Node {
        #[command(flatten)]
        issue: IssueArgs,
        /// All host names and IP addresses of the node [with --renew: unchanged]
        #[arg(value_name = "HOST", required_unless_present = "renew", value_parser = host)]
        hosts: Vec<String>,
    },
    /// Issue a certificate for a user or application; roles are granted to its name
    Client(IssueArgs),
    /// List the certificates and when they expire
    List(OutputArgs),
}

#[derive(Clone, Debug, clap::Args)]
struct IssueArgs {
    /// Certificate name; the files are NAME.crt and NAME.key
    #[arg(value_parser = name)]
    name: String,
    /// Replace the certificate, keeping its key unless the key file was removed
    #[arg(long)]
    renew: bool,
    /// Validity in days
    #[arg(long, default_value_t = DAYS, value_parser = days_parser())]
    days: u32,
}

fn days_parser() -> impl Fn(&str) -> Result<u32, String> + Clone {
    crate::duration::days::<u32>(1..=36_500)
}

fn name(text: &str) -> Result<String, String> {
    if [AUTHORITY, NODE_NAME, ANONYMOUS].iter().any(|taken| text.eq_ignore_ascii_case(taken)) {
        return Err("that name is reserved; choose another".to_owned());
    }
    let is_plain = text.chars().all(|c| c.is_alphanumeric() || "._@-".contains(c));
    match is_plain && text.starts_with(char::is_alphanumeric) && text.len() <= 64 {
        true => Ok(text.to_owned()),
        false => {
            Err("a name has up to 64 letters and digits, with . _ @ - between them".to_owned())
        }
    }
}

fn host(text: &str) -> Result<String, String> {
    let bare = text.trim_matches(['[', ']']);
    match ServerName::try_from(bare.strip_prefix("*.").unwrap_or(bare)) {
        Ok(_) => Ok(bare.to_owned()),
        Err(_) => Err("write a host name or an IP address, without a port".to_owned()),
    }
}

/// Runs the command.
///
/// # Errors
/// A file already exists, is missing, or cannot be written.
pub fn run(args: &CertArgs) -> CliResult {
    let certs = CertificateDir(&args.dir);
    let creates_dir = matches!(args.command, CertCommand::Ca { rotate: false, retire: false, .. });
    let _lock = certs.lock(creates_dir);
    let name = match &args.command {
        CertCommand::List(output_args) => {
            return output::emit(&list(certs)?.render(output_args.format()));
        }
        CertCommand::Ca { retire: true, force, .. } => {
            retire::retire(certs, *force).map(|()| AUTHORITY)?
        }
        CertCommand::Ca { rotate, days, .. } => {
            check_replace(certs, AUTHORITY, *rotate, "--rotate")?;
            certs.add_authority(*days).map(|()| AUTHORITY)?
        }
        CertCommand::Node { issue, hosts } => issue.run(certs, CertificateHolder::Node(hosts))?,
        CertCommand::Client(issue) => issue.run(certs, CertificateHolder::Client)?,
    };
    let expires_ms = certs.expiry(name)?;
    if expires_ms < certs.info(name)?.expires_ms {
        output::note(
            "the issuing authority expires first; run `quorate cert ca --rotate` with enough --days, \
             and then renew this certificate",
        );
    }
    let until = output::utc_time(expires_ms);
    output::emit_done(&format!(
        "{} is valid until {until}; its key is {}\n",
        certs.cert_path(name).display(),
        certs.key(name).display()
    ))
}

impl IssueArgs {
    fn run(&self, certs: CertificateDir<'_>, holder: CertificateHolder<'_>) -> CliResult<&str> {
        check_replace(certs, &self.name, self.renew, "--renew")?;
        let before = self.renew.then(|| certs.info(&self.name)).transpose()?;
        let holder = match (holder, &before) {
            // The key is reused, so its holder must not change between client and node.
            (_, Some(before))
                if before.is_named(&[NODE_NAME.to_owned()])
                    == matches!(holder, CertificateHolder::Client) =>
            {
                return Err(CliFailure::error(
                    "cannot renew a client certificate as a node certificate, or the reverse; \
                     choose another name",
                ));
            }
            (CertificateHolder::Node([]), Some(before)) => CertificateHolder::Node(&before.hosts),
            (holder, _) => holder,
        };
        certs.issue(&self.name, holder, self.days)?;
        Ok(&self.name)
    }
}

/// Checks that the certificate exists if and only if its replacement was requested.
fn check_replace(certs: CertificateDir<'_>, name: &str, requested: bool, flag: &str) -> CliResult {
    let path = certs.cert_path(name);
    let message = match (path.exists(), requested) {
        (true, false) => {
            format!("exists already; add {flag}, or choose another directory with --dir")
        }
        (false, true) => format!("does not exist; omit {flag}, or pass its directory with --dir"),
        (true, true) | (false, false) => return Ok(()),
    };
    Err(CliFailure::error(format!("{} {message}", path.display())))
}

fn list(certs: CertificateDir<'_>) -> CliResult<Table> {
    let entries = std::fs::read_dir(certs.0).map_err(|error| {
        CliFailure::error(format!(
            "cannot read {}: {error}; pass the directory with --dir",
            certs.0.display()
        ))
    })?;
    let mut files: Vec<_> = entries.flatten().map(|entry| entry.file_name()).collect();
    files.retain(|file| file.as_encoded_bytes().ends_with(b".crt"));
    files.sort();
    let mut table = Table::new(&["file", "name", "hosts", "issuer", "expires", "days"]);
    let text = |text: &str| output::escaped(text.as_bytes());
    for file in files {
        for (_, info) in read_certificates(&certs.0.join(&file))? {
            table.push(vec![
                output::escaped(file.as_encoded_bytes()),
                text(info.names.first().map_or("", String::as_str)),
                text(&info.hosts.join(",")),
                text(&info.issuer),
                json!(output::utc_time(info.expires_ms)),
                json!(days_left(info.expires_ms, now_ms())),
            ]);
        }
    }
    Ok(table)
}

/// Returns the milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    u64::try_from(output::elapsed_since(0, SystemTime::now()).as_millis()).unwrap_or(u64::MAX)
}

/// Returns the whole days until expiry; negative after it.
pub(crate) fn days_left(expires_ms: u64, now_ms: u64) -> i64 {
    expires_ms.wrapping_sub(now_ms).cast_signed().div_euclid(86_400_000)
}
