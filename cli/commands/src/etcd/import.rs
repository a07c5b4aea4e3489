//! `etcd import`: copies a live etcd into the cluster.

use std::cell::Cell;
use std::mem::discriminant;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_client::Client;
use quorate_etcd::core::limits::{
    DEFAULT_MEMORY_MIB, Limits, MAX_REQUEST_BYTES, MIN_MEMORY_MIB, RequestLimits,
};
use quorate_etcd::core::revision::Spacing;
use quorate_etcd::import::{self, Progress, Source};
use quorate_etcd::pb::AuthenticateRequest;
use quorate_proto::tls::{self, Dialer, TlsFiles};
use serde_json::json;

use super::protection::{self, SourceProtection};
use super::reset::{connect, failure, wait_for_gateways};
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult, Code};
use crate::output::{self, OutputArgs, plural};
use crate::{backup, duration};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two messages about the same stage.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Time without writes that precedes the cut-over if only `--cut-over-file` is given. It lets the last
/// writes of the stopped clients arrive.
const SETTLING_TIME: Duration = Duration::from_secs(5);

const LOGINS_NOTE: &str = "\
the source's users, passwords and roles are not imported. Its clients can log in here after these steps:
  1. Enable TLS on the cluster and its gateways, unless it is on (docs/security.md).
  2. Grant each name in `etcdctl user list` the prefixes in `etcdctl role get ROLE`: quorate role grant admin=admin NAME=write:etcd:PREFIX
  3. Set each name's password again (quorate password set NAME), or give it a certificate (quorate cert client NAME).";

/// Arguments of `etcd import`.
#[derive(Debug, clap::Args)]
pub struct EtcdImportArgs {
    /// Client address of one member of the etcd to import: HOST:PORT, or an http or https URL
    endpoint: String,
    /// Follow the source until this file exists; create it once the source's clients have stopped
    #[arg(long, value_name = "FILE")]
    cut_over_file: Option<PathBuf>,
    /// Cut over once the source has had no writes for this long, even if its clients only pause.
    /// With --cut-over-file, both must hold, and the default is 5s
    #[arg(long, value_name = "DURATION",
          value_parser = |text: &str| duration::parse(text).ok_or("expected a duration such as 5s"))]
    idle: Option<Duration>,
    /// Import keys that need a password or a certificate into a cluster that protects them less
    #[arg(long)]
    allow_unprotected: bool,
    /// The gateways' --max-request-bytes, within which every key must be writable
    #[arg(long, value_name = "BYTES", default_value_t = MAX_REQUEST_BYTES as u64,
          value_parser = clap::value_parser!(u64).range(1..=RequestLimits::HIGHEST.max_bytes as u64))]
    max_request_bytes: u64,
    /// The gateways' --memory-mib, which limits the number of leases
    #[arg(long, value_name = "MIB", default_value_t = DEFAULT_MEMORY_MIB,
          value_parser = clap::value_parser!(u64).range(MIN_MEMORY_MIB..))]
    gateway_memory_mib: u64,
    /// Give the copy fine revisions, which allow 16 times as many writes a second, but soon exceed
    /// the 10^14 that Lua's clients can handle
    #[arg(long)]
    fine_revisions: bool,
    /// Connect to the source with TLS, and trust the authorities in this PEM file
    #[arg(long, value_name = "FILE")]
    source_ca: Option<PathBuf>,
    /// Client certificate for the source
    #[arg(long, value_name = "FILE", requires_all = ["source_ca", "source_key"])]
    source_cert: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_key: Option<PathBuf>,
    /// A user of the source who may read all keys; the password is taken from ETCDCTL_PASSWORD
    #[arg(long, value_name = "NAME")]
    source_user: Option<String>,
    #[command(flatten)]
    output_args: OutputArgs,
    #[command(flatten)]
    connection: ConnectArgs,
}

pub(super) async fn run(args: EtcdImportArgs) -> CliResult {
    let source = args.source()?;
    // This comes first, because a script may create the file soon after it has started the command.
    let cut_over = args.check_cut_over();
    let client = connect(&args.connection).await?;
    let has_authentication = source.has_authentication().await.map_err(failure)?;
    let protected = args.check_protection(has_authentication, &client).await;
    match (protected, cut_over) {
        (Err(first), Err(second)) => {
            return Err(CliFailure {
                message: format!("{}. Also, {}", first.message, second.message),
                ..first
            });
        }
        (protected, cut_over) => protected.and(cut_over)?,
    }
    if has_authentication {
        output::note(LOGINS_NOTE);
    }
    let may_cut_over =
        |idle| idle >= args.idle() && args.cut_over_file.as_ref().is_none_or(|file| file.exists());
    let reported = Cell::new(None::<(_, Instant)>);
    let report = |progress: Progress| {
        let stage = discriminant(&progress);
        if reported.get().is_none_or(|(last, at)| last != stage || at.elapsed() > REPORT_INTERVAL) {
            reported.set(Some((stage, Instant::now())));
            output::note(&args.describe(progress));
        }
    };
    let announce_check = async {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            if reported.get().is_none() {
                output::note("checking the source's keys; nothing has been copied yet");
            }
        }
    };
    let done = tokio::select! {
        done = import::import(&client, source, &may_cut_over, &report) => done,
        never = announce_check => never,
    };
    let done = done.map_err(|error| {
        let failure = failure(error);
        if reported.get().is_none() {
            return failure;
        }
        output::note(
            "the import is unfinished: run it again to resume, or discard it with `quorate etcd \
             reset --force`",
        );
        match failure.code == Code::Unavailable {
            true => failure.after("the import has begun"),
            false => failure,
        }
    })?;
    wait_for_gateways().await;
    let mut sentence = format!(
        "imported and verified {} and {} as of revision {}; gateways continue at revision {}. Point \
         the clients at them now: later writes to the source are not copied",
        plural(done.keys, "key"),
        plural(done.leases, "lease"),
        done.source_revision,
        done.revision
    );
    if has_authentication {
        sentence += ". Its passwords do not protect the copy; only the roles of this cluster do";
    }
    let fields = vec![
        ("keys", json!(done.keys)),
        ("leases", json!(done.leases)),
        ("source_revision", json!(done.source_revision)),
        ("revision", json!(done.revision)),
    ];
    backup::report(args.output_args, &sentence, fields)
}

impl EtcdImportArgs {
    /// Fails unless the operator decides when to cut over. A pause between the source's writes does
    /// not show that its clients have stopped.
    fn check_cut_over(&self) -> CliResult {
        match (&self.cut_over_file, self.idle) {
            (None, None) => Err(CliFailure::error(
                "say when to cut over, because later writes to the source are lost: add \
                 --cut-over-file FILE, and create that file once the source's clients have stopped; \
                 if they have stopped already, add --idle 5s",
            )),
            (Some(file), None) if file.exists() => Err(CliFailure::error(format!(
                "{} exists already, and may be left from an earlier import: remove it, and create \
                 it once the source's clients have stopped; if they have stopped already, add \
                 --idle 5s",
                file.display()
            ))),
            (Some(_), None) | (_, Some(_)) => Ok(()),
        }
    }

    /// Fails if the source cannot be read without a login, or if the copy would expose its keys.
    async fn check_protection(&self, has_authentication: bool, client: &Client) -> CliResult {
        if has_authentication && self.source_user.is_none() && self.source_cert.is_none() {
            return Err(CliFailure::error(
                "the source needs a login: pass --source-user, and set ETCDCTL_PASSWORD",
            ));
        }
        if self.allow_unprotected {
            return Ok(());
        }
        let source = if has_authentication {
            SourceProtection::Users
        } else if self.source_cert.is_some() {
            SourceProtection::Certificates
        } else {
            SourceProtection::Open
        };
        protection::check(source, client).await
    }

    fn idle(&self) -> Duration {
        self.idle.unwrap_or(SETTLING_TIME)
    }

    fn source(&self) -> CliResult<Source> {
        let (scheme, address) = self.endpoint.split_once("://").unwrap_or(("", &self.endpoint));
        let address = address.trim_end_matches('/');
        let invalid =
            || CliFailure::error("the endpoint must be one HOST:PORT, or an http or https URL");
        let endpoint = tls::endpoint(address).ok().filter(|it| it.uri().port().is_some());
        let endpoint =
            endpoint.filter(|_| !address.contains([',', '/', '@'])).ok_or_else(invalid)?;
        let dialer = match (scheme, &self.source_ca) {
            ("" | "http", None) => Dialer::default(),
            ("" | "https", Some(ca)) => {
                let files = match self.source_cert.as_ref().zip(self.source_key.as_ref()) {
                    Some((cert, key)) => TlsFiles::new(ca).with_identity(cert, key),
                    None => TlsFiles::new(ca),
                };
                Dialer::tls(files).map_err(|error| CliFailure::error(error.to_string()))?
            }
            ("https", None) => return Err(CliFailure::error("an https URL needs --source-ca")),
            ("http", Some(_)) => return Err(CliFailure::error("--source-ca needs an https URL")),
            _ => return Err(invalid()),
        };
        let login = self.source_user.clone().map(|name| match std::env::var("ETCDCTL_PASSWORD") {
            Ok(password) => Ok(AuthenticateRequest { name, password }),
            Err(_) => Err(CliFailure::error("--source-user needs a password in ETCDCTL_PASSWORD")),
        });
        let channel = dialer.connect_lazy(&endpoint.connect_timeout(CONNECT_TIMEOUT));
        let max_bytes = self.max_request_bytes as usize;
        let limits = Limits::for_memory_mib(self.gateway_memory_mib)
            .with_request(RequestLimits { max_bytes, ..RequestLimits::DEFAULT });
        let spacing = if self.fine_revisions { Spacing::Fine } else { Spacing::Default };
        let source = Source::new(address.to_owned(), channel, login.transpose()?);
        Ok(source.with_limits(limits).with_spacing(spacing))
    }

    fn describe(&self, progress: Progress) -> String {
        match progress {
            Progress::Copying(keys) => format!("copying: {} left", plural(keys, "key")),
            Progress::Verifying(keys) => format!("verifying: {} left", plural(keys, "key")),
            Progress::Retrying(reason) => format!("retrying: {reason}"),
            Progress::Following => {
                let file = self.cut_over_file.as_ref();
                format!(
                    "following the source: stop its clients{}; the cut-over begins after {} without \
                     writes",
                    file.map_or(String::new(), |file| format!(" and create {}", file.display())),
                    output::format_duration(self.idle())
                )
            }
        }
    }
}
