//! `etcd reset`: lets gateways serve again after a restore or a recovery.

use quorate_client::Client;
use quorate_etcd::core::epoch::{self, ResetOptions};
use quorate_etcd::core::error::Error;
use quorate_etcd::core::revision::Spacing;
use serde_json::json;

use crate::backup;
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::output::{OutputArgs, plural};

/// Arguments of `etcd reset`.
#[derive(Debug, clap::Args)]
pub struct EtcdResetArgs {
    /// Reset even if no restore or recovery was detected, and discard an unfinished import
    #[arg(long)]
    force: bool,
    /// Continue above this revision, even if nothing else requires a reset
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..Spacing::Fine.max_start()))]
    above: Option<i64>,
    /// Also revoke all leases and delete their keys, so that every lock is given up
    #[arg(long)]
    revoke_leases: bool,
    #[command(flatten)]
    output_args: OutputArgs,
    #[command(flatten)]
    connection: ConnectArgs,
}

pub(super) async fn run(args: EtcdResetArgs) -> CliResult {
    let client = connect(&args.connection).await?;
    let EtcdResetArgs { force, revoke_leases, .. } = args;
    let options = ResetOptions { force, above: args.above.unwrap_or(0), revoke_leases };
    let reset = epoch::reset(&client, options).await.map_err(failure)?;
    if reset.is_none() && revoke_leases {
        return Err(CliFailure::error(
            "etcd's API needs no reset, so no lease was revoked; add --force to revoke them anyway",
        ));
    }
    let done = reset.unwrap_or_default();
    let sentence = if reset.is_some() {
        wait_for_gateways().await;
        format!(
            "reset etcd's API: it continues at revision {} with {} and {}, and all earlier \
             revisions are compacted; revoked {} and deleted {}",
            done.revision,
            plural(done.keys, "key"),
            plural(done.leases, "lease"),
            plural(done.revoked_leases, "lease"),
            plural(done.deleted_keys, "key")
        )
    } else {
        "etcd's API needs no reset; --force resets it anyway".to_owned()
    };
    let fields = vec![
        ("reset", json!(reset.is_some())),
        ("revision", json!(reset.map(|done| done.revision))),
        ("keys", json!(reset.map(|done| done.keys))),
        ("leases", json!(reset.map(|done| done.leases))),
        ("deleted_keys", json!(done.deleted_keys)),
        ("revoked_leases", json!(done.revoked_leases)),
    ];
    backup::report(args.output_args, &sentence, fields)
}

/// Connects to a cluster in which a new epoch may begin.
pub(super) async fn connect(connection: &ConnectArgs) -> CliResult<Client> {
    let client = connection.client().await?;
    if client.cluster_id() == 0 {
        return Err(CliFailure::unavailable("the cluster is still starting; try again"));
    }
    if client.get(quorate_backup::restore::CHECKPOINT_KEY).await?.is_some() {
        return Err(CliFailure::error(
            "a restore into this cluster is unfinished: wait for it, or run it again",
        ));
    }
    Ok(client.with_deadline(connection.given_timeout().unwrap_or(backup::STEP_TIMEOUT)))
}

/// Gives running gateways time to find the new epoch, so that a script can use them at once.
pub(super) async fn wait_for_gateways() {
    tokio::time::sleep(3 * epoch::POLL_INTERVAL).await;
}

/// Shows the causes that etcd's error texts omit.
pub(super) fn failure(error: Error) -> CliFailure {
    if let Error::Undetermined(cause) = &error {
        CliFailure::undetermined(format!("{cause}; run the command again"))
    } else if let Error::Timeout(cause) = &error {
        CliFailure::unavailable(format!("{cause}; run the command again"))
    } else if let Error::Corrupt(what) = &error {
        CliFailure::error(format!("the etcd data is damaged: {what}"))
    } else if let Error::NoSpace(cause) = &error {
        CliFailure::error(format!("{error}: {cause}"))
    } else if error == Error::NoLeader {
        CliFailure::unavailable("a region has no quorum; see `quorate status`")
    } else {
        CliFailure::error(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::Code;

    #[test]
    fn an_unknown_outcome_differs_from_a_timeout() {
        assert_eq!(failure(Error::Undetermined(String::new())).code, Code::Degraded);
        assert_eq!(failure(Error::Timeout(String::new())).code, Code::Unavailable);
    }
}
