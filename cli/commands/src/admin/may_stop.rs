//! `quorate may-stop`: whether a node, a store or a placement member can stop without an outage.

use std::time::{Duration, Instant};

use serde_json::json;

use super::common::AdminArgs;
use super::recover::with_recovery_hint;
use crate::cutoff::Cutoff;
use crate::exit::{CliFailure, CliResult, Code};
use crate::health::stop::{MIN_REPORT_WAIT, POLL_INTERVAL, StopSafety, check_stop};
use crate::output::{self, Format};

/// Checks whether one process may be stopped now.
#[derive(Clone, Debug, clap::Args)]
pub struct MayStopArgs {
    /// A node (HOST), a store (s2), a placement member (placement/2 or its name), or HOST:PORT
    process: String,
    /// Seconds to wait for stopping to become safe
    #[arg(long, value_name = "SECONDS", default_value_t = 0,
          value_parser = crate::duration::seconds::<u64>(0..=86_400))]
    wait: u64,
    #[command(flatten)]
    common: AdminArgs,
}

/// Runs the command.
///
/// # Errors
/// The process must not be stopped (exit code 2), is unknown (1), or placement does not respond
/// (3).
pub async fn may_stop(args: &MayStopArgs) -> CliResult {
    let deadline = Instant::now() + Duration::from_secs(args.wait);
    let safety = loop {
        let timeout = args.common.connection.given_timeout();
        let cutoff = Cutoff::after(timeout.map(|timeout| timeout.max(MIN_REPORT_WAIT)));
        let safety = match args.common.connection.job_placement_client().await {
            Ok(placement) => cutoff.run(check_stop(&placement, &args.process)).await,
            Err(failure) => Err(failure),
        };
        let may_improve = match &safety {
            Ok(safety) => matches!(safety, StopSafety::Unsafe(_)),
            Err(failure) => failure.code == Code::Unavailable,
        };
        if !may_improve || Instant::now() >= deadline {
            break with_recovery_hint(safety, &args.common.connection).await?;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let is_safe = matches!(safety, StopSafety::Safe(_));
    let line = match args.common.output_args.format() {
        Format::Json => {
            json!({ "process": args.process, "may_stop": is_safe, "reason": safety.to_string() })
                .to_string()
        }
        Format::Table | Format::Plain => {
            format!("{}: {safety}", if is_safe { "yes" } else { "no" })
        }
    };
    output::emit(&format!("{line}\n"))?;
    if is_safe { Ok(()) } else { Err(CliFailure::quiet(Code::Degraded)) }
}
