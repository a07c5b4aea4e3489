//! `quorate region …`: lists, inspects and changes regions.

mod check;
pub mod explain;
mod export;
mod keys;
pub mod list;
mod merge;
mod repair;
mod replicas;
mod saved;

use std::collections::BTreeMap;
use std::time::SystemTime;

use bytes::Bytes;
use quorate_client::PlacementClient;
use quorate_client::placement::RegionInfo;
use quorate_placement::core::replicated::settings::MANUAL_HOLD;
use quorate_proto::keys::KeyKind;
use quorate_proto::wire::placement::{ChangeReplicaRequest, SplitRegionRequest};
use quorate_proto::{RegionId, StoreId};
use serde_json::{Value, json};

use self::keys::KindFlags;
use self::list::{RegionListing, role_name};
use super::common::{AdminArgs, emit_named, emit_with_legend, names_for, with_names};
use crate::exit::{CliFailure, CliResult};
use crate::id::region_id;
use crate::kv::parse_bytes;
use crate::names::{Intent, Names};
use crate::output::{self, Format, Table};

/// Inspects and changes regions.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum RegionCommand {
    /// List regions in key order, with their sizes
    List(list::ListArgs),
    /// Show one region and its replicas
    Show {
        /// Region id: 17 or r17
        #[arg(required_unless_present = "key", value_parser = region_id)]
        region: Option<RegionId>,
        /// Select the region that contains this key
        #[arg(long, conflicts_with = "region")]
        key: Option<String>,
        #[command(flatten)]
        kind: KindFlags,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Split regions at the given keys, or split one region in half
    Split {
        /// Start keys of the new regions. They need not exist
        #[arg(required_unless_present = "region")]
        keys: Vec<String>,
        /// Split this region in half by size, instead of at given keys
        #[arg(long, value_parser = region_id, conflicts_with = "keys")]
        region: Option<RegionId>,
        #[command(flatten)]
        kind: KindFlags,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Merge a region into its neighbour and wait for the result
    Merge(merge::MergeArgs),
    /// Compare the checksums of replicas; a divergent minority is rebuilt
    Check(check::RegionCheckArgs),
    /// Print the keys and values of one replica, in the TSV format of `kv export`
    Export(export::ExportArgs),
    /// Rebuild a region's other replicas from the right one, after saving them
    ///
    /// Use this if `region check` says `unresolved`. To find the right replica, read each one with
    /// `quorate region export REGION --from NODE`, and compare it with a backup or other records.
    Repair(repair::RepairArgs),
    /// Move the saved copies of disputed replicas from the nodes to a local directory
    ///
    /// A node saves a replica that differs from the others without a majority before it overwrites
    /// or removes it, and keeps the copy until this command or a repair has fetched it.
    Collect(saved::CollectArgs),
    /// Transfer a region's leadership to another store, where it stays for balance.manual_hold_ms
    TransferLeader {
        /// Region id: 17 or r17
        #[arg(value_parser = region_id)]
        region: RegionId,
        /// Store of the new leader: 2, s2 or its node
        store: String,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Explain a region's state: replicas, running operator and recent scheduling decisions
    Explain {
        /// Region id: 17 or r17
        #[arg(value_parser = region_id)]
        region: RegionId,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// List a region's replicas with role, replication progress and time since the last heartbeat
    Peers {
        /// Region id: 17 or r17
        #[arg(value_parser = region_id)]
        region: RegionId,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// List the snapshots being sent to a region's replicas
    SnapshotInfo {
        /// Region id: 17 or r17
        #[arg(value_parser = region_id)]
        region: RegionId,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Add a replica on a store: it joins as a learner, and is promoted once it is ready
    AddReplica {
        /// The region: 17 or r17
        #[arg(value_parser = region_id)]
        region: RegionId,
        /// The store: 4, s4 or its node
        store: String,
        /// Keep the replica a learner, to serve reads without loading the voters
        #[arg(long)]
        learner: bool,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Remove a region's replica from a store
    RemoveReplica {
        /// The region: 17 or r17
        #[arg(value_parser = region_id)]
        region: RegionId,
        /// The store: 1, s1 or its node
        store: String,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Move a replica from one store to another
    MoveReplica {
        /// The region: 17 or r17
        #[arg(value_parser = region_id)]
        region: RegionId,
        /// The source store: 1, s1 or its node
        from: String,
        /// The target store: 4, s4 or its node
        to: String,
        #[command(flatten)]
        common: AdminArgs,
    },
}

/// Runs the command.
///
/// # Errors
/// Placement does not respond or rejects the request, or the region does not exist.
pub async fn region(command: RegionCommand) -> CliResult {
    match command {
        RegionCommand::List(args) => list::list(args).await,
        RegionCommand::Show { region, key, kind: flags, common } => {
            let placement = common.connection.placement_client().await?;
            let kind = flags.resolve(&placement).await?;
            let format = common.output_args.format();
            if let Some(id) = region {
                return show(&placement, find(&placement, id).await?, kind, format).await;
            }
            let (info, key) = locate(&placement, kind, &key.unwrap_or_default()).await?;
            show(&placement, info, kind, format).await?;
            keys::note_other_kinds(&placement, &flags, kind.unwrap_or(KeyKind::Raw), &[key]).await;
            Ok(())
        }
        RegionCommand::Split { keys, region, kind, common } => {
            split(&keys, region, &kind, &common).await
        }
        RegionCommand::Merge(args) => merge::merge(args).await,
        RegionCommand::Check(args) => check::check(args).await,
        RegionCommand::Export(args) => export::export(args).await,
        RegionCommand::Repair(args) => repair::repair(args).await,
        RegionCommand::Collect(args) => saved::collect(args).await,
        RegionCommand::TransferLeader { region, store, common } => {
            let placement = common.connection.placement_client().await?;
            let names = Names::fetch_for(&placement, &[&store], Intent::Operate).await?;
            let store = names.store(&store, Intent::Operate)?;
            placement.transfer_leader(region, store).await.map_err(|it| names.failure(it))?;
            let store = names.name(store);
            output::note(&format!("requested a leader transfer of {region} to {store}"));
            if let Some(hold) = manual_hold(&placement).await {
                let hold = output::format_duration(hold);
                output::note(&format!("balancing leaves it there for {hold} ({MANUAL_HOLD})"));
            }
            Ok(())
        }
        RegionCommand::Explain { region, common } => {
            let placement = common.connection.placement_client().await?;
            let response = placement.explain_region(region).await?;
            let format = common.output_args.format();
            let text = explain::render(&response, format, SystemTime::now());
            emit_with_legend(&placement, format, &text).await
        }
        RegionCommand::Peers { region, common } => {
            let placement = common.connection.placement_client().await?;
            let response = placement.explain_region(region).await?;
            let format = common.output_args.format();
            emit_named(&placement, format, replicas::peer_table(&response)).await
        }
        RegionCommand::SnapshotInfo { region, common } => {
            let placement = common.connection.placement_client().await?;
            let response = placement.explain_region(region).await?;
            let snapshots = replicas::snapshot_table(&response);
            if snapshots.is_empty() {
                output::note(&format!("no snapshot is being sent to a replica of {region}"));
            }
            let format = common.output_args.format();
            emit_named(&placement, format, snapshots).await
        }
        RegionCommand::AddReplica { region, store, learner, common } => {
            change(region, None, Some(store), learner, &common).await
        }
        RegionCommand::RemoveReplica { region, store, common } => {
            change(region, Some(store), None, false, &common).await
        }
        RegionCommand::MoveReplica { region, from, to, common } => {
            change(region, Some(from), Some(to), false, &common).await
        }
    }
}

/// Splits regions at the keys `texts`, or else `region` in half.
async fn split(
    texts: &[String],
    region: Option<RegionId>,
    flags: &KindFlags,
    common: &AdminArgs,
) -> CliResult {
    let typed: Vec<Bytes> =
        texts.iter().map(|text| parse_bytes(text, "key")).collect::<CliResult<_>>()?;
    let placement = common.connection.placement_client().await?;
    let kind = flags.resolve(&placement).await?;
    let used = kind.unwrap_or(KeyKind::Raw);
    keys::check_keyspace(&placement, used, &typed).await?;
    let bounds = typed.iter().map(|key| keys::split_bound(used, key)).collect::<CliResult<_>>()?;
    let request = SplitRegionRequest { keys: bounds, region_id: region.map_or(0, RegionId::get) };
    let regions = placement.split_region(request).await?;
    let regions = regions.into_iter().map(|region| RegionInfo { region, leader: None }).collect();
    // The new regions have not been measured yet.
    let listing = RegionListing::unmeasured(&placement, regions, kind).await;
    let format = common.output_args.format();
    let table = with_names(listing.table(format), &names_for(&placement, format).await);
    output::emit_done(&table.render(format))?;
    keys::note_other_kinds(&placement, flags, used, &typed).await;
    Ok(())
}

/// Requests that a replica be added, removed or moved. With `analytics`, an added replica stays a
/// learner.
async fn change(
    region: RegionId,
    remove: Option<String>,
    add: Option<String>,
    analytics: bool,
    common: &AdminArgs,
) -> CliResult {
    let placement = common.connection.placement_client().await?;
    let arguments: Vec<&String> = remove.iter().chain(&add).collect();
    let intent = if remove.is_some() { Intent::Destroy } else { Intent::Operate };
    let names = Names::fetch_for(&placement, &arguments, intent).await?;
    let remove = remove.map(|name| names.store(&name, Intent::Destroy)).transpose()?;
    let add = add.map(|name| names.store(&name, Intent::Operate)).transpose()?;
    let message = match [remove, add].map(|store| store.map(|it| names.name(it))) {
        [Some(from), Some(to)] => format!("moving the replica of {region} from {from} to {to}"),
        [Some(from), None] => format!("removing the replica of {region} on {from}"),
        [None, to] => format!("adding a replica of {region} on {}", to.unwrap_or_default()),
    };
    let request = ChangeReplicaRequest {
        region_id: region.get(),
        add_store_id: add.map_or(0, StoreId::get),
        remove_store_id: remove.map_or(0, StoreId::get),
        analytics,
    };
    let operator = placement.change_replica(request).await.map_err(|it| names.failure(it))?;
    super::operator::report_accepted(operator, &message, common.output_args.format())
}

async fn find(placement: &PlacementClient, id: RegionId) -> CliResult<RegionInfo> {
    placement.get_region_by_id(id).await?.ok_or_else(|| {
        CliFailure::error(format!("there is no region {id}: see `quorate region list`"))
    })
}

/// Returns the region that holds the key `text`, which is a raw key unless `kind` is given.
async fn locate(
    placement: &PlacementClient,
    kind: Option<KeyKind>,
    text: &str,
) -> CliResult<(RegionInfo, Bytes)> {
    let key = parse_bytes(text, "key")?;
    Ok((placement.get_region(kind.unwrap_or(KeyKind::Raw).lookup_key(&key)).await?, key))
}

async fn show(
    placement: &PlacementClient,
    info: RegionInfo,
    kind: Option<KeyKind>,
    format: Format,
) -> CliResult {
    let stores = placement.get_all_stores().await?;
    let addresses: BTreeMap<u64, String> =
        stores.into_iter().map(|store| (store.id, store.address)).collect();
    let mut replicas = Table::new(&["replica", "store", "address", "role", "leads"]);
    for peer in &info.region.peers {
        let leads = info.leader.is_some_and(|leader| leader.id == peer.id);
        replicas.push(vec![
            json!(peer.id.to_string()),
            json!(peer.store.to_string()),
            addresses.get(&peer.store.get()).map_or(Value::Null, |address| json!(address)),
            json!(role_name(peer.role)),
            json!(if leads { "leader" } else { "" }),
        ]);
    }
    let region = RegionListing::measured(placement, vec![info], kind).await.table(format);
    let names = names_for(placement, format).await;
    let [region, replicas] = [region, replicas].map(|table| with_names(table, &names));
    output::emit(&match format {
        Format::Table => format!("{}\n{}", region.render(format), replicas.render(format)),
        Format::Plain => format!("{}{}", region.render(format), replicas.render(format)),
        Format::Json => {
            let mut document = region.to_json()[0].clone();
            document["replicas"] = replicas.to_json();
            format!("{document}\n")
        }
    })
}

/// Returns for how long a manual transfer holds, if it does and placement responds.
async fn manual_hold(placement: &quorate_client::PlacementClient) -> Option<std::time::Duration> {
    let settings = placement.settings().await.ok()?;
    let hold_ms = settings.iter().find(|it| it.name == MANUAL_HOLD)?.value.parse().ok()?;
    (hold_ms > 0).then(|| std::time::Duration::from_millis(hold_ms))
}
