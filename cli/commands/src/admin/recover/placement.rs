//! `quorate recover placement`: creates the data directory of a new single-member placement group.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use futures::future::join_all;
use quorate_advice::{TLS_FILE_FLAGS, Transport};
use quorate_placement::core::cluster::policy::RULES_LOST;
use quorate_placement::core::cluster::stores::{PersistedStoreState, StoreInfo};
use quorate_placement::core::driver::recovery::rebuild::{RebuiltPlacement, SurvivingState};
use quorate_placement::core::replicated::command::PlacementMember;
use quorate_placement::{MemberDataDir, PlacementError};
use quorate_proto::clock_offset::describe_offset;
use quorate_proto::wire::recovery::FenceRequest;
use quorate_proto::{NodeId, Role, StoreId, Tso};
use quorate_server::listen;
use serde_json::json;

use super::owner::KeptOwner;
use super::replaced::{Replacements, peer_stores};
use super::stores::{SurveyedStores, responds};
use crate::admin::common::AdminArgs;
use crate::exit::{CliFailure, CliResult};
use crate::init::has_no_cluster;
use crate::names::{Intent, Names, node_address, store_address};
use crate::output::{self, Table};
use crate::settings::node_addresses::is_on_loopback;
use crate::terminal;

/// How far a store's time may be ahead without a warning.
const MAX_AHEAD_MS: u64 = 60_000;

#[derive(Clone, Debug, clap::Args)]
pub struct RebuildArgs {
    /// Empty data directory for the new member
    #[arg(long, value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    data: PathBuf,
    /// Address of the new member; stores and clients find it automatically at a former member's
    /// address
    #[arg(long, value_name = "HOST[:PORT]", value_parser = address)]
    advertise: String,
    /// Data directory of a stopped former member
    #[arg(long, value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    from: Option<PathBuf>,
    /// Running nodes or stores; one is enough to discover the others
    #[arg(long, value_name = "HOST[:PORT],…", value_delimiter = ',', value_parser = address,
        required_unless_present = "from")]
    stores: Vec<String>,
    /// All permanently lost nodes or stores, even if a new node now runs under the same name
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    lost: Vec<String>,
    /// Perform the rebuild; without this flag, only report what would be kept and lost
    #[arg(long)]
    apply: bool,
    /// Do not ask if only some stores report a time far ahead of this machine's clock
    #[arg(long, requires = "apply")]
    yes: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

fn address(text: &str) -> Result<String, &'static str> {
    let address = node_address(text);
    listen::check_dialable(&address).map(|()| address)
}

fn to_failure(error: PlacementError) -> CliFailure {
    CliFailure::error(error.to_string())
}

pub(super) async fn rebuild(args: &RebuildArgs) -> CliResult {
    // Declared first, so that it is dropped after both engines are closed.
    let mut owner = KeptOwner::of(args.from.as_deref());
    let former = args.from.as_ref().map(|path| {
        MemberDataDir::open_former(path).map_err(to_failure)?.ok_or_else(|| {
            let message = match path.join("placement").is_dir() {
                true => {
                    "is a node's data directory: stop the node, move `placement` out of it, start \
                     the node again, and pass the moved directory with --from"
                }
                false => "holds no placement member's state: fix --from, or use only --stores",
            };
            CliFailure::error(format!("{} {message}", path.display()))
        })
    });
    let (former, surviving) = former.transpose()?.unzip();
    let surviving = surviving.unwrap_or_default();
    let (stores, lost) = find_stores(args, &surviving).await?;
    check_stopped(args, &surviving, &stores).await?;

    let (name, address) = ("placement-1".to_owned(), args.advertise.clone());
    let member = PlacementMember { id: NodeId(1), name, address, role: Role::Voter };
    let rebuilt = surviving.rebuild(&stores.surveys, member).map_err(CliFailure::error)?;
    output::emit(&summary(&lost, &rebuilt, &stores).render(args.admin.output_args.format()))?;
    output::note(match former {
        Some(_) => "Lost: running operators, and changes that this member had not received.",
        None => {
            "Lost: settings, placement rules, events, running operators, and the GC safe points of \
             services."
        }
    });
    if former.is_none() {
        output::note(&format!("Once the new member runs, {RULES_LOST}."));
    }
    if let Some(hold) = rebuilt.gc_hold {
        output::note(&format!(
            "GC keeps all old versions for a day after the rebuild. Set gc.retention_ms again, and \
             then run `quorate gc-hold remove {hold}`."
        ));
    }
    output::note(
        "warning: a rebuild ends all change feeds and watches, and any backup stream; \
         `quorate backup stream --new-window` then continues with a new full backup",
    );
    warn_of_clocks(&stores);
    if !args.apply {
        output::note("Nothing has changed yet. To rebuild, add --apply.");
        return Ok(());
    }
    let times = stores.surveys.iter().map(|survey| survey.time_ms);
    let former_time = former.as_ref().map(|_| surviving.state().counters().time_ceiling_ms);
    if !args.yes && is_time_disputed(times, former_time, crate::cert::now_ms()) {
        let effect = "moves the cluster's time ahead for good, and expires keys with a TTL early, \
                      unless you first correct that clock";
        terminal::require_consent(effect).await?;
    }

    let data = args.data.to_string_lossy();
    let not_empty =
        || CliFailure::error(format!("{data} is not empty: pass a new directory with --data"));
    if args.from.as_ref() == Some(&args.data) {
        return Err(not_empty());
    }
    let dir = MemberDataDir::open_empty(&args.data).map_err(to_failure)?.ok_or_else(not_empty)?;
    owner.include(&args.data);
    let lost = lost.iter().map(|store| store.0).collect();
    // Fence the former placement group too: the stores will reject any group whose last allocated
    // id is below this value.
    let id_floor = rebuilt.counters.last_id;
    let finish = async {
        stores.fence(&FenceRequest { cluster_id: stores.cluster_id, lost, id_floor }).await?;
        former.iter().try_for_each(MemberDataDir::supersede).map_err(to_failure)?;
        dir.bootstrap(rebuilt).map_err(to_failure)
    };
    finish
        .await
        .map_err(|failure| failure.after("stores may already reject the former members"))?;
    let dialer = args.admin.connection.dialer()?;
    let is_node =
        is_node_address(&args.advertise, &stores) || has_no_cluster(&dialer, &args.advertise).await;
    let transport = if dialer.certificates().is_some() {
        Transport::Tls
    } else if is_on_loopback(&args.advertise) {
        Transport::Loopback
    } else {
        Transport::Insecure
    };
    output::note(&match is_node {
        true => format!(
            "Rebuilt. Never start a former member again. Stop the node at {}, and start it again \
             after this, where NODE_DIR is its data directory:\n  \
             chown -R --reference=NODE_DIR {data}\n  mv {data} NODE_DIR/placement",
            args.advertise,
            data = output::shell_word(&data)
        ),
        false => format!(
            "Rebuilt. Never start a former member again. Start the new one, then add more members:\n  \
             quorate placement --data {} --listen {}{}",
            output::shell_word(&data),
            output::shell_word(&args.advertise),
            transport.flags(TLS_FILE_FLAGS)
        ),
    });
    Ok(())
}

/// Returns whether `address` belongs to a running node, so that no other process can listen there.
fn is_node_address(address: &str, stores: &SurveyedStores) -> bool {
    store_address(address).and_then(|it| stores.contacted.get(&it)).is_some_and(Option::is_none)
}

/// Returns the address of the store if a node runs at `address`, or else `address`.
async fn to_store(address: &str, args: &RebuildArgs) -> String {
    let is_store = async |address: &str| match args.admin.connection.recovery_link(address) {
        Ok(link) => link.survey().await.is_ok(),
        Err(_) => false,
    };
    match store_address(address) {
        Some(store)
            if responds(address).await && !is_store(address).await && responds(&store).await =>
        {
            store
        }
        Some(_) | None => address.to_owned(),
    }
}

/// Surveys the stores given on the command line and, transitively, all stores that they know. Also
/// returns the ids of the lost stores.
async fn find_stores(
    args: &RebuildArgs,
    surviving: &SurvivingState,
) -> CliResult<(SurveyedStores, Vec<StoreId>)> {
    let mut stores = SurveyedStores::default();
    stores.cluster_id = surviving.state().cluster().map_or(0, |cluster| cluster.id);
    let given = join_all(args.stores.iter().map(|address| to_store(address, args))).await;
    stores.survey_addresses(given, &args.admin.connection).await;
    if let Some((address, Some(why))) = stores.contacted.iter().find(|(_, why)| why.is_some()) {
        let message =
            format!("{address}: {why}; --stores must list running stores or nodes of this cluster");
        return Err(CliFailure::unavailable(message));
    }
    let known = loop {
        let known = surviving.stores(&stores.surveys);
        // Try every address from every source, because some may be out of date.
        let reported =
            stores.surveys.iter().flat_map(|it| &it.stores).map(|it| (StoreId(it.id), &it.address));
        let all =
            reported.chain(surviving.state().stores().values().map(|it| (it.id, &it.address)));
        let not_removed =
            all.filter(|(id, _)| known[id].persisted_state != PersistedStoreState::Left);
        let mut new: BTreeSet<String> = not_removed.map(|(_, address)| address.clone()).collect();
        new.retain(|address| !stores.contacted.contains_key(address));
        if new.is_empty() {
            break known;
        }
        stores.survey_addresses(new.into_iter().collect(), &args.admin.connection).await;
    };
    let lost = resolve_lost(args, &known, surviving, &stores).await?;
    if let Some(store) = lost.iter().find(|store| !known.contains_key(store)) {
        return Err(CliFailure::error(format!("unknown store {store}: check --lost")));
    }
    let expected = known
        .values()
        .filter(|it| it.persisted_state != PersistedStoreState::Left && !lost.contains(&it.id));
    let located: Vec<_> = lost.iter().map(|id| (*id, known[id].address.as_str())).collect();
    stores.check(expected.map(|store| (store.id, store.address.as_str())), &located)?;
    Ok((stores, lost))
}

/// Resolves `--lost`.
async fn resolve_lost(
    args: &RebuildArgs,
    known: &BTreeMap<StoreId, StoreInfo>,
    surviving: &SurvivingState,
    stores: &SurveyedStores,
) -> CliResult<Vec<StoreId>> {
    let names = Names::of_stores(known.values().map(|it| (it.id, it.address.as_str())));
    let last_names = last_names(known, surviving);
    let replicas = stores.surveys.iter().flat_map(|survey| &survey.replicas);
    let replacements = Replacements {
        names: &last_names,
        surveys: &stores.surveys,
        peers: peer_stores(replicas.flat_map(|replica| &replica.region)),
        nameless: Vec::new(),
    };
    let dialer = args.admin.connection.dialer()?;
    let mut lost = Vec::new();
    for name in &args.lost {
        let namesakes = last_names.stores_ever_at(name);
        if let Some(earlier) = replacements.predecessors(name)? {
            lost.extend(earlier);
        } else if namesakes.len() > 1 && has_no_cluster(&dialer, &node_address(name)).await {
            // The new node's request to join may be in the former member's log, although it was
            // never answered. The node is still empty, so it is none of these stores.
            lost.extend(namesakes);
        } else {
            lost.push(names.store(name, Intent::Destroy)?);
        }
    }
    Ok(lost)
}

/// Lists the stores by their last addresses. A store that has lost its address to another keeps the
/// one that the former member has recorded for its node.
fn last_names(known: &BTreeMap<StoreId, StoreInfo>, surviving: &SurvivingState) -> Names {
    let mut addresses = BTreeMap::new();
    for node in surviving.state().nodes().values() {
        addresses.extend(store_address(&node.address).map(|address| (node.store, address)));
    }
    for store in known.values().filter(|store| !store.address.is_empty()) {
        addresses.insert(store.id, store.address.clone());
    }
    Names::of_stores(addresses.iter().map(|(store, address)| (*store, address.as_str())))
}

/// Checks that the old placement group is stopped. Otherwise both would allocate timestamps.
async fn check_stopped(
    args: &RebuildArgs,
    surviving: &SurvivingState,
    stores: &SurveyedStores,
) -> CliResult {
    let connection = &args.admin.connection;
    let mut members: BTreeSet<_> = stores.surveys.iter().flat_map(|it| &it.placement).collect();
    members.extend(surviving.state().members().values().map(|member| &member.address));
    members.extend(&connection.placement);
    members.insert(&args.advertise);
    let probes = members.into_iter().map(|address| async move {
        (connection.recovery_link(address).ok()?.placement_cluster_id().await? == stores.cluster_id)
            .then_some(address)
    });
    match join_all(probes).await.into_iter().flatten().next() {
        // This command reached no member, but the stores may still be able to.
        None => match stores.surveys.iter().find(|survey| survey.hears_placement) {
            None => Ok(()),
            Some(survey) => Err(CliFailure::error(format!(
                "placement is alive, since s{} is in contact with its leader: there is nothing to rebuild",
                survey.store_id
            ))),
        },
        Some(address) => {
            // The store of a node must run, or the next attempt would take it for lost.
            let steps = match is_node_address(address, stores) {
                true => {
                    "stop that node, move `placement` out of its data directory, start the node \
                     again, and pass the moved directory with --from"
                }
                false => "stop it, and pass its data directory with --from",
            };
            Err(CliFailure::error(format!(
                "a placement member is alive at {address}: if its group has permanently lost its \
                 majority, {steps}"
            )))
        }
    }
}

/// Names each store that moves the rebuilt group's timestamps more than a minute ahead.
fn warn_of_clocks(stores: &SurveyedStores) {
    for survey in &stores.surveys {
        let ahead_ms = survey.time_ms.saturating_sub(crate::cert::now_ms());
        if ahead_ms > MAX_AHEAD_MS {
            output::note(&format!(
                "warning: s{} reports a time {} the clock of this machine, and timestamps resume \
                 after that time; if the store's clock is wrong, correct it before the rebuild",
                survey.store_id,
                describe_offset(ahead_ms.cast_signed())
            ));
        }
    }
}

/// Returns whether a store's time is far ahead of `now_ms`, and of another store or the former member.
/// If the cluster's time had really been ahead, all of them would know.
fn is_time_disputed(
    stores: impl Iterator<Item = u64> + Clone,
    former: Option<u64>,
    now_ms: u64,
) -> bool {
    let earliest = stores.clone().chain(former).min().unwrap_or(0).max(now_ms);
    stores.max().is_some_and(|latest| latest.saturating_sub(earliest) > MAX_AHEAD_MS)
}

fn summary(lost: &[StoreId], rebuilt: &RebuiltPlacement, stores: &SurveyedStores) -> Table {
    let RebuiltPlacement { cluster, counters, roles, .. } = rebuilt;
    let surveyed = stores.surveys.iter().map(|survey| StoreId(survey.store_id).to_string());
    let mut table = Table::new(&["name", "value"]);
    for (name, value) in [
        ("cluster", json!(cluster.id.to_string())),
        ("cluster version", json!(cluster.version)),
        ("replicas", json!(cluster.replicas)),
        (
            "roles",
            json!(if roles.is_empty() { "none: every client may do everything" } else { "kept" }),
        ),
        ("stores", surveyed.collect()),
        ("fenced for good", lost.iter().map(ToString::to_string).collect()),
        ("ids above", json!(counters.last_id)),
        ("timestamps from", json!(output::utc_time(counters.time_ceiling_ms))),
        ("safe point", json!(output::utc_time(Tso(counters.safe_point).physical_ms()))),
    ] {
        table.push(vec![json!(name), value]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_far_ahead_is_disputed_unless_all_sources_report_it() {
        let now = 1_000_000;
        let ahead = 9_000_000;
        let check = |stores: &[u64], former| is_time_disputed(stores.iter().copied(), former, now);
        assert!(check(&[now, ahead], None) && check(&[ahead], Some(now)));
        assert!(!check(&[ahead, ahead], Some(ahead)) && !check(&[now], Some(5)));
    }
}
