//! `quorate region repair`: rebuilds a region's replicas from the one that a user has chosen.
//!
//! The command makes that replica the leader, and repeats one call until all replicas agree. The
//! call compares them, and rebuilds those that differ only if the command has saved all of them. So
//! the command can be interrupted and run again at any point
//! (`docs/design/damage.md#disputed-keys`). It also moves the stores' own copies of the region's
//! former replicas to the same directory.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_consensus::consistency::{ConsistencyVerdict, judge};
use quorate_proto::wire::consistency::consistency_client::ConsistencyClient;
use quorate_proto::wire::consistency::{CheckReport, CheckedReplica, RepairRequest};
use quorate_proto::{KeyRange, Peer, RangeSet, RegionId, Role, StoreId};
use serde_json::json;

use super::AdminArgs;
use super::export::{StoreCalls, Subject};
use super::saved::{self, StoredCopy};
use crate::cutoff::Cutoff;
use crate::exit::{CliFailure, CliResult, Code};
use crate::id::region_id;
use crate::names::Intent;
use crate::output::{self, Table};
use crate::terminal;

/// Pause between two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// Time limit for a comparison, and for the rebuilds of a region, unless `--timeout` is given.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(600);

/// Arguments of `quorate region repair`.
#[derive(Clone, Debug, clap::Args)]
pub struct RepairArgs {
    /// Region ids: 17 or r17
    #[arg(value_name = "REGION", required = true, value_parser = region_id)]
    regions: Vec<RegionId>,
    /// The node or store whose replica is right: db1 or s1
    #[arg(long, value_name = "NODE")]
    from: String,
    /// Directory in which the overwritten replicas are saved first
    #[arg(long, value_name = "DIR", default_value = "overwritten", value_hint = clap::ValueHint::DirPath)]
    save: PathBuf,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// Runs the command.
///
/// # Errors
/// The chosen replica is not a voter, the user declines, a replica does not respond or cannot be
/// saved, or the rebuilds take too long.
pub(super) async fn repair(args: RepairArgs) -> CliResult {
    let stores = StoreCalls::connect(&args.common.connection).await?;
    let store = stores.names.node(&args.from, Intent::Destroy)?;
    let mut sources = Vec::new();
    for region in &args.regions {
        sources.push((*region, find_source(&stores, *region, store).await?));
    }
    if !args.yes {
        confirm(&args, &stores.names.argument(store)).await?;
    }
    let limit = args.common.connection.given_timeout().unwrap_or(REBUILD_TIMEOUT);
    let (mut table, mut result) = (Table::new(&["region", "verdict", "saved"]), Ok(()));
    let mut repaired = RangeSet::default();
    for (region, (source, keys)) in sources {
        let saved = Vec::new();
        let mut repair =
            Repair { stores: &stores, region, keys, source, limit, saved, former: None };
        result = repair.run(&args.save).await.map_err(|failure| {
            let message = format!("{region} is not repaired yet: {}", failure.message);
            CliFailure { message, ..failure }
        });
        if result.is_ok() && repair.saved.is_empty() {
            output::note(&format!(
                "the replicas of {region} agree already; nothing was overwritten"
            ));
        }
        let former = repair.former.unwrap_or_default();
        let dirs = repair.saved.iter().map(|it| &it.1).chain(former.iter().map(|it| &it.1));
        let saved = dirs.map(|dir| dir.display().to_string()).collect();
        let verdict = if result.is_ok() { "consistent" } else { "incomplete" };
        table.push(vec![json!(region.to_string()), json!(verdict), saved]);
        if result.is_err() {
            break;
        }
        // A copy that has other keys too is kept for the repair of those.
        repaired.extend([repair.keys]);
        for (copy, _) in
            former.iter().filter(|it| it.0.keys().first_hole(repaired.iter()).is_none())
        {
            if let Err(failure) = copy.discard(&stores).await {
                output::note(&format!(
                    "warning: cannot delete a fetched copy: {}",
                    failure.message
                ));
            }
        }
    }
    result.and(output::emit_done(&table.render(args.common.output_args.format())))
}

/// Returns a store's replica of a region, and the region's keys.
async fn find_source(
    stores: &StoreCalls,
    id: RegionId,
    store: StoreId,
) -> CliResult<(Peer, KeyRange)> {
    let region = super::find(&stores.placement, id).await?.region;
    let (source, name) = (stores.replica_on(&region, store)?, stores.names.argument(store));
    if source.role != Role::Learner {
        return Ok((source, region.range.clone()));
    }
    Err(CliFailure::error(format!(
        "the replica of {id} on {name} is a learner, which cannot lead: repair from a voter, which \
         saves this replica, and then load the saved keys with `quorate kv import`"
    )))
}

async fn confirm(args: &RepairArgs, source: &str) -> CliResult {
    let regions: Vec<_> = args.regions.iter().map(RegionId::to_string).collect();
    let effect = format!(
        "overwrites the replicas of {} that differ from the one on {source}, after saving them \
         in the directory `{}`",
        regions.join(", "),
        args.save.display()
    );
    terminal::require_consent(&effect).await
}

/// The repair of one region.
struct Repair<'a> {
    stores: &'a StoreCalls,
    region: RegionId,
    keys: KeyRange,
    source: Peer,
    limit: Duration,
    /// The peer id and the directory of each replica that is saved.
    saved: Vec<(u64, PathBuf)>,
    /// The stores' copies of former replicas with their directories, once they are fetched.
    former: Option<Vec<(StoredCopy, PathBuf)>>,
}

impl Repair<'_> {
    async fn run(&mut self, parent: &Path) -> CliResult {
        let mut end = Instant::now() + self.stores.timeout;
        loop {
            let compared = self.compare().await;
            if compared.is_ok() && self.former.is_none() {
                self.former = Some(self.fetch_former(parent).await?);
                end = Instant::now() + self.stores.timeout;
            }
            let obstacle = match compared {
                Ok(report) if judge(&report) == ConsistencyVerdict::Consistent => return Ok(()),
                Ok(report) => match report.replicas.iter().find(|it| it.checksum.is_none()) {
                    Some(missing) => self.missing(missing),
                    None if self.save_differing(&report, parent).await? => {
                        end = Instant::now() + self.limit;
                        continue;
                    }
                    None => CliFailure::unavailable("its rebuilds continue; repeat the command"),
                },
                Err(failure) if failure.code == Code::Unavailable => failure,
                Err(failure) => return Err(failure),
            };
            if Instant::now() + RETRY_DELAY >= end {
                return Err(obstacle);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Has the source lead, compare the replicas, and rebuild the saved ones that differ.
    async fn compare(&self) -> CliResult<CheckReport> {
        let (stores, region, store) = (self.stores, self.region, self.source.store);
        let leader = super::find(&stores.placement, region).await?.leader;
        if leader.is_none_or(|leader| leader.store != store) {
            // A refusal may end soon: the replica catches up, or another operator finishes.
            let transfer = stores.placement.transfer_leader(region, store).await;
            transfer.map_err(|error| {
                CliFailure::unavailable(stores.names.annotate(&error.to_string()))
            })?;
        }
        let saved_peer_ids = self.saved.iter().map(|(peer, _)| *peer).collect();
        let request =
            RepairRequest { region_id: region.0, source_peer_id: self.source.id.0, saved_peer_ids };
        let mut client = ConsistencyClient::new(stores.link(store).await?);
        let call =
            async { client.repair(request).await.map_err(|status| stores.failure(store, &status)) };
        Ok(Cutoff::after(Some(self.limit)).run(call).await?.into_inner())
    }

    fn missing(&self, replica: &CheckedReplica) -> CliFailure {
        let name = self.stores.names.argument(StoreId(replica.node_id));
        CliFailure::unavailable(format!(
            "{name} has no checksum ({}); repeat the command once {name} has caught up or is replaced",
            replica.error
        ))
    }

    /// Saves the replicas that differ from the source. Returns false if all were saved before.
    async fn save_differing(&mut self, report: &CheckReport, parent: &Path) -> CliResult<bool> {
        let source = report.replicas.iter().find(|it| it.peer_id == self.source.id.0);
        let (right, before) = (source.and_then(|it| it.checksum), self.saved.len());
        for replica in report.replicas.iter().filter(|it| it.checksum != right) {
            if self.saved.iter().all(|(peer, _)| *peer != replica.peer_id) {
                let (store, index) = (StoreId(replica.node_id), right.map_or(0, |sum| sum.index));
                // Each comparison has its own log index, so a repetition keeps the earlier files.
                let dir = parent.join(format!("{}-{store}-{index}", self.region));
                saved::save(self.stores, Subject::Replica(self.region), store, &dir).await?;
                let name = self.stores.names.argument(store);
                output::note(&format!("saved the replica on {name} in {}", dir.display()));
                self.saved.push((replica.peer_id, dir));
            }
        }
        Ok(self.saved.len() > before)
    }

    /// Fetches the stores' copies of former replicas of the region. The source must lead, so that
    /// no snapshot overwrites it afterwards. Fails if the user has not seen a copy of the source.
    async fn fetch_former(&self, parent: &Path) -> CliResult<Vec<(StoredCopy, PathBuf)>> {
        let (stores, mut former, mut unseen) = (self.stores, Vec::new(), None);
        for (store, listed) in saved::list_all(stores).await? {
            let is_source = store == self.source.store;
            // Any other store keeps its copies, and `status` reports them.
            let copies = if is_source { listed? } else { listed.unwrap_or_default() };
            for copy in copies.into_iter().filter(|copy| copy.keys().overlaps(&self.keys)) {
                let (dir, name) = (copy.dir(stores, parent), stores.names.argument(store));
                if copy.fetch(stores, &dir).await? {
                    let path = dir.display();
                    output::note(&format!("saved the former replica on {name} in {path}"));
                    unseen = unseen.or(is_source.then(|| (name, dir.clone())));
                }
                former.push((copy, dir));
            }
        }
        let Some((name, dir)) = unseen else { return Ok(former) };
        Err(CliFailure::error(format!(
            "the replica on {name} was replaced by a copy of another one, and its own data is now \
             in {}; repeat the command to repair from the present replica, and then write the \
             wrong keys again from those files",
            dir.display()
        )))
    }
}
