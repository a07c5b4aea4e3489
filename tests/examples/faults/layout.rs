//! Divides the keys into regions, and puts their leaders where every fault expects them.
//!
//! | Prefix | Region |
//! |---|---|
//! | `k1`, `k2`, … | under load, and led by that host |
//! | `l` | under load, and always moving a replica, if a store is free |
//! | `m` | under load, and always merging into the next region |
//! | `n` | always splitting, and led by host 1 |
//! | `q1`, `q2`, … | quiescent, and led by that host |

use std::error::Error;

use bytes::Bytes;
use quorate_client::PlacementClient;
use quorate_proto::wire::placement::ChangeReplicaRequest;
use quorate_proto::{RegionId, StoreId, memcomparable};
use quorate_test_support::{Cluster, eventually};

use crate::progress::SETTLE_TIMEOUT;

pub(crate) const MOVING: &str = "l";
pub(crate) const MERGING: &str = "m";
pub(crate) const SPLITTING: &str = "n";
/// A key after all split keys, in the region that splits next.
pub(crate) const SPLITTING_END: &str = "o";
/// The end of the feed's range. A feed would keep the later regions from quiescing.
pub(crate) const FEED_END: &str = SPLITTING;
const LEADER_BALANCER: &str = "balance-leader";

/// Returns a region boundary that is valid for raw and for transactional keys.
pub(crate) fn boundary(prefix: &str) -> Bytes {
    memcomparable::encode(prefix.as_bytes()).into()
}

pub(crate) struct Layout {
    /// The store of each host.
    pub(crate) stores: Vec<StoreId>,
    replicas: usize,
}

impl Layout {
    pub(crate) async fn create(cluster: &Cluster, replicas: usize) -> Self {
        let layout = Self { stores: cluster.store_ids(), replicas };
        let placement = cluster.placement().await;
        for scheduler in ["balance-region", "hot-region", "load-split"] {
            placement.set_scheduler(scheduler, true).await.unwrap();
        }
        cluster.quorate(&["settings", "set", &format!("replicas={replicas}")]).with_code(0);
        pin(&placement, MERGING, &layout.stores[..replicas]).await;
        let prefixes = [layout.busy_prefixes(), layout.idle_prefixes()].concat();
        cluster.split(&placement, prefixes.iter().map(|it| boundary(it)).collect()).await;
        layout
    }

    pub(crate) fn has_free_store(&self) -> bool {
        self.stores.len() > self.replicas
    }

    pub(crate) fn busy_prefixes(&self) -> Vec<String> {
        let mut prefixes = self.per_host('k');
        prefixes.extend(self.has_free_store().then(|| MOVING.to_owned()));
        prefixes.push(MERGING.to_owned());
        prefixes
    }

    pub(crate) fn idle_prefixes(&self) -> Vec<String> {
        self.per_host('q')
    }

    /// Puts placement's leader on host 1 and each region's leader on its host, and keeps them there.
    pub(crate) async fn pin_leaders(&self, cluster: &Cluster, placement: &PlacementClient) {
        placement.set_scheduler(LEADER_BALANCER, true).await.unwrap();
        cluster.make_placement_leader(0).await;
        let prefixes = [self.per_host('k'), self.idle_prefixes(), vec![SPLITTING_END.to_owned()]];
        let (prefixes, ring) = (prefixes.concat(), self.stores.repeat(2));
        let pins = prefixes.iter().enumerate().map(|(index, prefix)| {
            pin(placement, prefix, &ring[index % self.stores.len()..][..self.replicas])
        });
        futures::future::join_all(pins).await;
    }

    /// Resumes the balancer, which must not move leaders back to a faulty store.
    pub(crate) async fn unpin_leaders(&self, placement: &PlacementClient) {
        placement.set_scheduler(LEADER_BALANCER, false).await.unwrap();
    }

    fn per_host(&self, letter: char) -> Vec<String> {
        (1..=self.stores.len()).map(|host| format!("{letter}{host}")).collect()
    }
}

/// Moves the replicas of a prefix's region to `stores`, and its leader to the first of them.
async fn pin(placement: &PlacementClient, prefix: &str, stores: &[StoreId]) {
    eventually(&format!("{prefix} is on {stores:?}"), SETTLE_TIMEOUT, || async {
        try_pin(placement, prefix, stores).await.map_err(|error| error.to_string())
    })
    .await;
}

async fn try_pin(
    placement: &PlacementClient,
    prefix: &str,
    stores: &[StoreId],
) -> Result<(), Box<dyn Error>> {
    let info = placement.get_region(boundary(prefix)).await?;
    let current: Vec<StoreId> = info.region.peers.iter().map(|peer| peer.store).collect();
    let missing = stores.iter().find(|store| !current.contains(store));
    let extra = current.iter().find(|store| !stores.contains(store));
    match (missing, extra) {
        (None, None) if info.leader.is_some_and(|it| it.store == stores[0]) => return Ok(()),
        (None, None) => placement.transfer_leader(info.region.id, stores[0]).await?,
        (Some(to), Some(from)) => {
            placement.change_replica(move_request(info.region.id, *from, *to)).await?;
        }
        // Placement corrects the number of replicas itself.
        (Some(_), None) | (None, Some(_)) => {}
    }
    Err(format!("{info:?}").into())
}

pub(crate) fn move_request(region: RegionId, from: StoreId, to: StoreId) -> ChangeReplicaRequest {
    ChangeReplicaRequest {
        region_id: region.0,
        add_store_id: to.0,
        remove_store_id: from.0,
        analytics: false,
    }
}
