//! Cluster bootstrap: first its id and members, then its regions once enough stores have joined.

use quorate_engine::WriteBatch;
use quorate_proto::limits::SENTINEL_START;
use quorate_proto::{Epoch, KeyRange, Peer, PeerId, Region, RegionId, Role, StoreId};

use super::{ClusterInfo, ClusterState};
use crate::core::cluster::tree::SavedRegion;
use crate::core::replicated::command::{CommandOutcome, PlacementMember};
use crate::core::replicated::record::StoredRecord;

impl ClusterState {
    pub(super) fn initialize(
        &mut self,
        cluster: ClusterInfo,
        members: Vec<PlacementMember>,
        batch: &mut WriteBatch,
    ) -> CommandOutcome {
        if let Some(cluster) = self.cluster {
            return CommandOutcome::Initialized(cluster.id);
        }
        self.cluster = Some(cluster);
        StoredRecord::Cluster(cluster).put(batch);
        for member in members {
            StoredRecord::Member(member.clone()).put(batch);
            self.members.insert(member.id, member);
        }
        CommandOutcome::Initialized(cluster.id)
    }

    pub(super) fn bootstrap(&mut self, batch: &mut WriteBatch) -> bool {
        if self.initial_regions.is_some() {
            return true;
        }
        if self.missing_stores() > 0 {
            return false;
        }
        let Some(cluster) = self.cluster else { return false };
        let voters = initial_voters(self.bootstrap_stores().count(), cluster.replicas);
        let stores: Vec<StoreId> = self.bootstrap_stores().take(voters).collect();
        assert!(stores.len() % 2 == 1, "the first regions have an even voter count: {stores:?}");
        let sentinel = SENTINEL_START;
        let regions: Vec<Region> =
            [KeyRange::new(&b""[..], sentinel), KeyRange::new(sentinel, &b""[..])]
                .into_iter()
                .map(|range| {
                    let first = self.take_ids(1 + stores.len() as u64, batch);
                    let peers = (first + 1..).zip(&stores).map(|(id, store)| Peer {
                        id: PeerId(id),
                        store: *store,
                        role: Role::Voter,
                    });
                    let epoch = Epoch { conf_ver: 1, version: 1 };
                    Region { id: RegionId(first), range, epoch, peers: peers.collect() }
                })
                .collect();
        StoredRecord::InitialRegions(regions.clone()).put(batch);
        let saved = |region: &Region| SavedRegion {
            region: region.clone(),
            leader: None,
            term: Default::default(),
            bytes: 0,
            keys: 0,
        };
        self.save_regions(regions.iter().map(saved).collect(), batch);
        self.initial_regions = Some(regions);
        true
    }
}

/// Returns the voter count of the first regions: the largest odd number up to 7 that exceeds
/// neither `replicas` nor the number of stores.
fn initial_voters(stores: usize, replicas: u32) -> usize {
    let wanted = usize::try_from(replicas).unwrap_or(usize::MAX).clamp(1, 7);
    let max = wanted.min(stores.max(1));
    if max % 2 == 0 { max - 1 } else { max }
}
