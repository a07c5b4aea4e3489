//! Handles store reports about replicas that the store does not lead: regions unknown to placement,
//! and stale replicas that missed their removal.
//!
//! If a region loses its leader right after a split, only its replicas know that it exists. A
//! leaderless replica queries placement, learns that the region is unknown, and reports it. Such a
//! report only fills a hole and never replaces a known region, as the replica may be very stale.
//!
//! A quiescent replica sends no queries. Every store therefore lists all replicas that it does not
//! lead, a few per report. Leaderless replicas of regions unknown to placement are sent at once.

use quorate_proto::StoreId;

use super::Leader;
use crate::core::changes::operators::{OperatorStep, Order};
use crate::core::cluster::events::Severity;
use crate::core::cluster::report::HostedReplica;
use crate::core::cluster::tree::RegionStatus;

impl Leader {
    /// Adds the leaderless regions that are not yet known. Returns whether any was added.
    pub(super) fn learn_leaderless_regions(
        &mut self,
        store: StoreId,
        leaderless: Vec<RegionStatus>,
        now_ms: u64,
    ) -> bool {
        let mut routes = false;
        for info in leaderless {
            let id = info.region.id;
            if !self.tree.learn(info) {
                continue;
            }
            routes = true;
            self.unsaved.insert(id);
            self.touched.insert(id);
            let text = format!("{id} was unknown to placement: {store} has a leaderless replica");
            self.history.record(id, "report", text.clone(), now_ms);
            self.emit(Severity::Warning, "region-found", text, id, now_ms);
        }
        routes
    }

    /// Orders the store to destroy its replicas that are absent from a newer configuration of their
    /// region, including the last configuration of a region that no longer exists.
    pub(super) fn destroy_stale_replicas(&mut self, store: StoreId, hosted: &[HostedReplica]) {
        for HostedReplica { region, peer, conf_ver } in hosted {
            let known = self.tree.get(*region).or_else(|| self.tree.former(*region));
            let Some(info) = known else { continue };
            let epoch = info.region.epoch;
            if info.region.peer(*peer).is_some() || epoch.conf_ver <= *conf_ver {
                continue;
            }
            let order = Order {
                // No operator owns this order, so a refusal is ignored.
                operator: 0,
                region: *region,
                epoch,
                reason: format!("{peer} is no longer in {region} and missed its removal"),
                step: OperatorStep::Destroy { peer: *peer },
            };
            self.operators.destroy(store, order);
        }
    }
}
