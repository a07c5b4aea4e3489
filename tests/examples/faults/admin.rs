//! Administrative operations that run all the time, so that faults interrupt them.

use std::error::Error;
use std::time::Duration;

use quorate_client::PlacementClient;
use quorate_proto::StoreId;
use quorate_proto::wire::placement::SplitRegionRequest;

use crate::layout::{Layout, MERGING, MOVING, SPLITTING, SPLITTING_END, boundary, move_request};
use crate::progress::{Kind, Probes};

type AdminResult = Result<(), Box<dyn Error + Send + Sync>>;

pub(crate) fn start(placement: &PlacementClient, layout: &Layout, probes: &mut Probes) {
    repeat(probes, Kind::Admin, "status", placement, status);
    repeat(probes, Kind::Admin, "split", placement, split);
    repeat(probes, Kind::Operator, "merge", placement, merge);
    if layout.has_free_store() {
        let stores = layout.stores.clone();
        let step = move |placement, turn| move_replica(placement, turn, stores.clone());
        repeat(probes, Kind::Operator, "move", placement, step);
    }
}

fn repeat<F: Future<Output = AdminResult> + Send + 'static>(
    probes: &mut Probes,
    kind: Kind,
    name: &str,
    placement: &PlacementClient,
    step: impl Fn(PlacementClient, usize) -> F + Send + 'static,
) {
    let placement = placement.clone();
    probes.spawn(kind, name, |probe| async move {
        let mut turn = 0;
        while probe.is_running() {
            let step = step(placement.clone(), turn);
            probe.attempt(async { step.await.map_err(|error| error.to_string()) }).await;
            turn += 1;
        }
    });
}

async fn status(placement: PlacementClient, _turn: usize) -> AdminResult {
    placement.status().await?;
    Ok(())
}

async fn split(placement: PlacementClient, turn: usize) -> AdminResult {
    let keys = vec![boundary(&format!("{SPLITTING}{turn:06}"))];
    placement.split_region(SplitRegionRequest { keys, region_id: 0 }).await?;
    Ok(())
}

async fn merge(placement: PlacementClient, _turn: usize) -> AdminResult {
    let regions = placement.scan_regions(boundary(MERGING), boundary(SPLITTING_END), 3).await?;
    // The last region is left to the splits.
    let [source, target, _] = &regions[..] else { return Err("no region to merge".into()) };
    let (operator, _) = placement.merge_region(source.region.id, Some(target.region.id)).await?;
    await_operator(&placement, operator).await
}

async fn move_replica(
    placement: PlacementClient,
    turn: usize,
    stores: Vec<StoreId>,
) -> AdminResult {
    let region = placement.get_region(boundary(MOVING)).await?.region;
    let (used, free): (Vec<StoreId>, Vec<StoreId>) =
        stores.into_iter().partition(|store| region.peers.iter().any(|it| it.store == *store));
    let to = *free.get(turn % 2).ok_or("an earlier move has not ended")?;
    let request = move_request(region.id, used[turn % used.len()], to);
    let operator = placement.change_replica(request).await?;
    await_operator(&placement, operator).await
}

async fn await_operator(placement: &PlacementClient, id: u64) -> AdminResult {
    loop {
        let operators = placement.operators(id, true).await?;
        let operator = operators.iter().find(|it| it.id == id).ok_or("the operator is unknown")?;
        match operator.ended.as_str() {
            "" => tokio::time::sleep(Duration::from_millis(100)).await,
            "done" => return Ok(()),
            outcome => return Err(outcome.into()),
        }
    }
}
