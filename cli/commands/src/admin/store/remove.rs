//! `quorate store remove` and `quorate store replace`.

use quorate_proto::StoreId;
use quorate_proto::store_state;
use quorate_proto::wire::placement::{
    RemoveStoreRequest, RemoveStoreResponse, StatusResponse, StoreStatus,
};
use serde_json::json;

use super::watch::watch;
use crate::admin::{losses, recover};
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::health::{self, report::ClusterReport};
use crate::names::{Intent, Names};
use crate::output::{self, Format};

/// Decommissions a store.
#[derive(Clone, Debug, clap::Args)]
pub struct RemoveArgs {
    /// The store: 2, s2 or its node
    store: String,
    /// Show progress, including stalled regions and their reasons, until the store is removed
    #[arg(long, conflicts_with = "cancel")]
    watch: bool,
    /// Cancel a removal that has not finished yet
    #[arg(long)]
    cancel: bool,
    /// The store is permanently lost: do not wait for it
    #[arg(long, conflicts_with = "cancel")]
    dead: bool,
    /// Do not ask before leaving too few zones to survive the loss of one
    #[arg(long, conflicts_with = "cancel")]
    yes: bool,
    #[command(flatten)]
    output_args: output::OutputArgs,
    #[command(flatten)]
    connection: ConnectArgs,
}

/// Replaces a permanently lost store.
#[derive(Clone, Debug, clap::Args)]
pub struct ReplaceArgs {
    /// The lost store: 3, s3 or its node
    store: String,
    /// The replacement, a store that is up and has space for the replicas: 5, s5 or its node
    #[arg(long, value_name = "STORE")]
    with: String,
    /// Show progress until the old store is removed
    #[arg(long)]
    watch: bool,
    #[command(flatten)]
    output_args: output::OutputArgs,
    #[command(flatten)]
    connection: ConnectArgs,
}

/// Runs `store remove`.
///
/// # Errors
/// Placement does not respond, or rejects a removal that could never finish.
pub async fn remove(args: &RemoveArgs) -> CliResult {
    let RemoveArgs { store, cancel, dead, .. } = args;
    let placement = args.connection.placement_client().await?;
    let report = ClusterReport::fetch(&placement).await?;
    let names = report.names();
    let store = names.store(store, if *cancel { Intent::Operate } else { Intent::Destroy })?;
    let (store_id, cancel, dead) = (store.get(), *cancel, *dead);
    if dead {
        check_stopped(&report, store, &args.connection).await?;
    } else if !cancel && !args.yes {
        losses::confirm_removal(&placement, &report, store).await?;
    }
    let request = RemoveStoreRequest { store_id, cancel, dead, with_store_id: 0, shrink: false };
    let replicas = placement.remove_store(request).await.map_err(|it| names.failure(it))?;
    let summary = if cancel {
        format!("removal cancelled: {store} stays and keeps the replicas that have not moved yet")
    } else {
        format!("{store} is leaving: {} to move", output::plural(replicas, "replica"))
    };
    output::note(&names.annotate(&summary));
    if !cancel {
        health::zones::warn_of_removal(&placement, &report, store).await;
        crate::admin::drain::warn_of_removal(&report, store);
    }
    if args.output_args.format() == Format::Json {
        output::emit_done(&format!("{}\n", json!({ "replicas": replicas })))?;
    }
    if args.watch {
        watch(&placement, names, store, replicas, &args.connection).await
    } else {
        Ok(())
    }
}

/// Runs `store replace`.
///
/// # Errors
/// The old store is alive, the new one is not up, or placement refuses.
pub async fn replace(args: &ReplaceArgs) -> CliResult {
    let placement = args.connection.placement_client().await?;
    let report = ClusterReport::fetch(&placement).await?;
    let names = report.names();
    let old = names.store(&args.store, Intent::Destroy)?;
    let new = names.store(&args.with, Intent::Operate)?;
    let downtime = check(&report.status, names, old, new).map_err(|it| names.failure(it))?;
    check_stopped(&report, old, &args.connection).await?;
    let request = RemoveStoreRequest {
        store_id: old.get(),
        cancel: false,
        dead: true,
        with_store_id: new.get(),
        shrink: false,
    };
    let response = placement.replace_store(request).await.map_err(|it| names.failure(it))?;
    output::note(&names.annotate(&summary(old, &downtime, new, &response)));
    health::zones::warn_of_removal(&placement, &report, old).await;
    let RemoveStoreResponse { replicas, not_to_it, why } = response;
    if args.output_args.format() == Format::Json {
        let report = json!({ "replicas": replicas, "not_to_it": not_to_it, "why": why });
        output::emit_done(&format!("{report}\n"))?;
    }
    if args.watch {
        watch(&placement, names, old, replicas, &args.connection).await
    } else {
        Ok(())
    }
}

/// Checks that a store which placement does not hear is not running all the same, before it is
/// declared dead. Placement itself refuses that for a store that it hears.
///
/// # Errors
/// The store responds to this command, if only with a refusal.
pub(crate) async fn check_stopped(
    report: &ClusterReport,
    store: StoreId,
    connection: &ConnectArgs,
) -> CliResult {
    let entry = report.status.stores.iter().find(|it| health::store_id(it) == store);
    let unheard = entry.filter(|it| report.has_failed(it)).and_then(|it| it.store.as_ref());
    let Some(address) = unheard.map(|it| &it.address) else { return Ok(()) };
    if !recover::responds(address).await {
        return Ok(());
    }
    match connection.recovery_link(address)?.survey().await {
        Ok(other) if (other.cluster_id, other.store_id) != (report.status.cluster_id, store.0) => {
            Ok(())
        }
        Ok(_) | Err(_) => Err(CliFailure::error(format!(
            "{} is alive: it responds at {address}, although placement does not hear it; see its \
             log, or stop it first",
            report.name_of(&store.to_string())
        ))),
    }
}

/// Describes where the old store's replicas will be rebuilt. `not_to_it` counts those that cannot
/// move to the new store.
fn summary(old: StoreId, downtime: &str, new: StoreId, response: &RemoveStoreResponse) -> String {
    let RemoveStoreResponse { replicas, not_to_it, why } = response;
    let replicas = output::plural(*replicas, "replica");
    let mut message =
        format!("{old} has sent no heartbeat for {downtime}; {replicas} to rebuild on {new}");
    if *not_to_it > 0 {
        message += &format!(", except {not_to_it} placed on other stores: {}", why.join("; "));
        if *not_to_it > why.len() as u64 {
            message += "; …";
        }
    }
    message
}

/// Checks that the old store is not up and the new one is. Returns the old store's downtime.
fn check(status: &StatusResponse, names: &Names, old: StoreId, new: StoreId) -> CliResult<String> {
    let find = |id: StoreId| {
        let is_target =
            |entry: &&StoreStatus| entry.store.as_ref().is_some_and(|s| s.id == id.get());
        status.stores.iter().find(is_target).ok_or_else(|| {
            CliFailure::error(format!("there is no store {id}: see `quorate store list`"))
        })
    };
    if old == new {
        return Err(CliFailure::error(format!(
            "{old} cannot replace itself: name another store with --with"
        )));
    }
    let (old_store, new_store) = (find(old)?, find(new)?);
    if new_store.state != store_state::UP {
        return Err(CliFailure::error(format!(
            "{new} is {}: start it first, or name a store that is up",
            new_store.state.to_lowercase()
        )));
    }
    if old_store.state == store_state::UP {
        return Err(CliFailure::error(format!(
            "{old} is up: remove it with `quorate store remove {}`, which moves its replicas \
             while it still serves",
            names.id(old.into())
        )));
    }
    Ok(output::format_duration(std::time::Duration::from_millis(old_store.silent_ms)))
}

#[cfg(test)]
mod tests {
    use quorate_proto::wire::metapb::Store;

    use super::*;

    #[test]
    fn only_a_silent_store_is_replaced_and_only_by_one_that_is_up() {
        let store = |id, state: &str| StoreStatus {
            store: Some(Store { id, ..Store::default() }),
            state: state.to_owned(),
            silent_ms: 720_000,
            ..StoreStatus::default()
        };
        let stores = vec![store(1, "Up"), store(3, "Down"), store(5, "Up"), store(6, "Suspect")];
        let status = StatusResponse { stores, ..StatusResponse::default() };
        let try_replace = |old, new| check(&status, &Names::default(), StoreId(old), StoreId(new));
        assert_eq!(try_replace(3, 5).as_deref(), Ok("12 min 0 s"));
        let refused =
            |old, new| try_replace(old, new).err().map_or(String::new(), |error| error.message);
        assert!(refused(1, 5).contains("store remove s1"), "{}", refused(1, 5));
        assert!(refused(3, 6).contains("s6 is suspect"), "{}", refused(3, 6));
        assert!(refused(3, 9).contains("no store s9"), "{}", refused(3, 9));
        assert!(refused(3, 3).contains("itself"), "{}", refused(3, 3));
    }

    #[test]
    fn replicas_placed_elsewhere_are_listed_with_reasons() {
        let response = |not_to_it, why: &[&str]| RemoveStoreResponse {
            replicas: 13,
            not_to_it,
            why: why.iter().map(ToString::to_string).collect(),
        };
        let report =
            |response: &RemoveStoreResponse| summary(StoreId(3), "12 min", StoreId(5), response);
        assert_eq!(
            report(&response(0, &[])),
            "s3 has sent no heartbeat for 12 min; 13 replicas to rebuild on s5"
        );
        assert_eq!(
            report(&response(1, &["r7: s5 has a replica already"])),
            "s3 has sent no heartbeat for 12 min; 13 replicas to rebuild on s5, except 1 placed on other stores: \
             r7: s5 has a replica already"
        );
        assert!(report(&response(9, &["r7: s5 has a replica already"])).ends_with("already; …"));
    }
}
