//! Growth demo: a cluster of `quorate start` nodes grows from one to three to five, and shrinks to
//! three. The two oldest nodes leave, so their placement seats move, and the only address that the
//! clients were given disappears.

use quorate_commands::admin::RemovalWatcher;
use quorate_commands::cluster::TemporaryNode;
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::output;
use quorate_proto::StoreId;
use quorate_proto::wire::placement::RemoveStoreRequest;

use super::demo_cluster::{DemoCluster, NODE_MEMORY};
use super::{DemoArgs, DemoOutcome, Faults};
use crate::load::CheckedLoad;

/// Number of regions, and of key ranges that the load writes to.
const REGIONS: usize = 10;

type NodeCluster = DemoCluster<Vec<TemporaryNode>>;

/// Runs the demo.
///
/// # Errors
/// The demo cannot run to completion.
pub(super) async fn run(common: &DemoArgs) -> CliResult<DemoOutcome> {
    let mut cluster = NodeCluster::start_node("grow", common).await?;
    cluster.relax_move_limits().await?;
    let load = cluster.prepare(REGIONS, REGIONS).await?;

    add_node(&mut cluster).await?;
    wait_for_groups(&mut cluster, &load, 1, 1).await?;
    add_node(&mut cluster).await?;
    wait_for_groups(&mut cluster, &load, 3, 0).await?;
    add_node(&mut cluster).await?;
    add_node(&mut cluster).await?;
    cluster.wait_until_settled(Some(&load)).await?;
    let spread = cluster.spread().await?;
    cluster.screen.println(&format!("5 nodes have settled: {}", spread.summary()));
    for _ in 0..2 {
        remove_oldest_node(&mut cluster, &load).await?;
    }
    wait_for_groups(&mut cluster, &load, 3, 0).await?;
    let end = load.elapsed();
    let gap = load.with_timeline(|timeline| timeline.longest_gap(std::time::Duration::ZERO, end)).0;
    let tally = load.stop(cluster.deadline).await?;

    let mut outcome = DemoOutcome::default();
    outcome.add_measurement(format!(
        "1→3→5→3 nodes, longest gap between writes to a region {}",
        output::format_duration(gap)
    ));
    outcome.check(spread.is_shared(), format!("uneven on 5 nodes: {}", spread.summary()));
    for member in cluster.status().await?.members {
        let remains = cluster.local.iter().any(|node| node.address == member.address);
        outcome.check(remains, format!("{} has left but still has a seat", member.address));
    }
    outcome.check_load(&tally, Faults::None);
    outcome.check_records(cluster.verify().await);
    Ok(outcome)
}

/// Starts a node that joins through the newest one, which need not have a seat.
async fn add_node(cluster: &mut NodeCluster) -> CliResult {
    let count = cluster.local.len();
    let (name, through) = (format!("node-{}", count + 1), &cluster.local[count - 1].address);
    let flags = ["--join", through, NODE_MEMORY];
    let node = TemporaryNode::start(cluster.dir(), &name, &flags, cluster.deadline).await?;
    cluster.screen.println(&format!("{name} at {} joined through {through}", node.address));
    cluster.local.push(node);
    Ok(())
}

/// Waits until placement and every region have exactly these voters and learners.
async fn wait_for_groups(
    cluster: &mut NodeCluster,
    load: &CheckedLoad,
    voters: usize,
    learners: usize,
) -> CliResult {
    let what = format!(
        "placement and every region have {} and {}",
        output::plural(voters as u64, "voter"),
        output::plural(learners as u64, "learner")
    );
    loop {
        let (members, regions) = (cluster.status().await?.members, cluster.regions().await?);
        let seats = (members.iter().filter(|it| !it.learner).count(), members.len());
        let mut groups = regions.iter().map(|it| (it.region.voters(), it.region.peers.len()));
        if seats == (voters, voters + learners)
            && groups.all(|group| group == ((voters, voters), voters + learners))
        {
            cluster.screen.clear();
            cluster.screen.println(&format!("{} nodes: {what}", cluster.local.len()));
            return Ok(());
        }
        cluster.local.iter_mut().try_for_each(|node| node.has_exited().map(drop))?;
        cluster.screen.set_rows(vec![load.progress_line()]);
        cluster.check_deadline(&what)?;
        cluster.pause().await;
    }
}

/// Does what `quorate node remove` does, and waits for the process to exit.
async fn remove_oldest_node(cluster: &mut NodeCluster, load: &CheckedLoad) -> CliResult {
    let mut node = cluster.local.remove(0);
    let listed = cluster.placement.resilience().await?.nodes;
    let store_id = listed.iter().find(|it| it.address == node.address).map(|it| it.store_id);
    let store_id =
        store_id.ok_or_else(|| CliFailure::error(format!("{} is not listed", node.address)))?;
    let request = RemoveStoreRequest { store_id, ..RemoveStoreRequest::default() };
    let replicas = cluster.placement.remove_store(request).await?;
    let mut watcher = RemovalWatcher::new(StoreId(store_id), replicas);
    let what = format!("{} has handed over its replicas and its seat, and exited", node.address);
    while !node.has_exited()? {
        let mut rows = watcher.poll(&cluster.placement).await?.unwrap_or_default();
        rows.push(load.progress_line());
        cluster.screen.set_rows(rows);
        cluster.check_deadline(&what)?;
        cluster.pause().await;
    }
    cluster.screen.clear();
    cluster.screen.println(&what);
    Ok(())
}
