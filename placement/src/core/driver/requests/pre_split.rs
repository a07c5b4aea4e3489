//! Serves PD's `SplitRegions` and `SplitAndScatterRegions`, with which TiKV's clients pre-split a
//! range.
//!
//! As in PD, the keys are used as given, a key that is already a boundary counts as finished, and a
//! timeout is reported as a percentage instead of an error.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::RegionId;
use quorate_proto::limits::check_key;
use quorate_proto::wire::pdpb;

use super::scatter::MAX_GROUP_BYTES;
use super::{POLL_INTERVAL, RequestResult};
use crate::core::cluster::tree::RegionTree;
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::scheduling::schedulers::scatter::MAX_REGIONS;
use crate::core::scheduling::split::{self, SplitRefusal};

/// How long a request waits for its splits, the same as in PD.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A request to split at the given keys, and optionally to scatter the new regions.
#[derive(Clone, Debug)]
pub struct PreSplit {
    header: Option<pdpb::RequestHeader>,
    keys: Vec<Bytes>,
    scatter_group: Option<String>,
    /// The keys that were not boundaries at the first evaluation.
    new_keys: Option<BTreeSet<Bytes>>,
}

impl From<pdpb::SplitRegionsRequest> for PreSplit {
    fn from(request: pdpb::SplitRegionsRequest) -> Self {
        let pdpb::SplitRegionsRequest { header, split_keys } = request;
        Self { header, keys: split_keys, scatter_group: None, new_keys: None }
    }
}

impl From<pdpb::SplitAndScatterRegionsRequest> for PreSplit {
    fn from(request: pdpb::SplitAndScatterRegionsRequest) -> Self {
        let pdpb::SplitAndScatterRegionsRequest { header, split_keys, group } = request;
        Self { header, keys: split_keys, scatter_group: Some(group), new_keys: None }
    }
}

impl PreSplit {
    fn validate(&self) -> Result<(), PlacementRefusal> {
        let group_bytes = self.scatter_group.as_ref().map_or(0, String::len);
        if self.keys.len() > MAX_REGIONS || group_bytes > MAX_GROUP_BYTES {
            let message = format!(
                "a split request may have at most {MAX_REGIONS} keys and a group name of at most \
                 {MAX_GROUP_BYTES} bytes"
            );
            return Err(PlacementRefusal::new(RefusalKind::InvalidArgument, message));
        }
        for key in self.keys.iter().filter(|key| !key.is_empty()) {
            check_key(key).map_err(SplitRefusal::LongKey)?;
        }
        Ok(())
    }
}

impl LeaderRequest for PreSplit {
    type Response = pdpb::SplitAndScatterRegionsResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        if let header @ Some(_) = ctx.check_region_request(self.header.as_ref()) {
            return Ok(RequestStep::Response(Self::Response { header, ..Default::default() }));
        }
        self.validate()?;
        let tree = ctx.leader.tree();
        let is_pending = |key: &&Bytes| !key.is_empty() && starting_at(tree, key).is_none();
        let mut pending: BTreeSet<Bytes> = self.keys.iter().filter(is_pending).cloned().collect();
        let new_keys = self.new_keys.get_or_insert_with(|| pending.clone());
        if !pending.is_empty() && ctx.waited < TIMEOUT {
            // A region that is not reported yet, or is busy, is retried at the next evaluation.
            pending.retain(|key| tree.find(key).is_some());
            for candidate in split::plan(tree, &pending)? {
                let _ = ctx.leader.split(candidate, ctx.at.now);
            }
            return Ok(RequestStep::Wait(POLL_INTERVAL));
        }
        let regions = Vec::from_iter(new_keys.iter().filter_map(|key| starting_at(tree, key)));
        let scattered = self.scatter_group.as_ref().map_or(0, |group| {
            regions.iter().filter(|id| ctx.leader.scatter(**id, group, ctx.at.now)).count()
        });
        Ok(RequestStep::Response(Self::Response {
            header: ctx.header(),
            split_finished_percentage: percent(self.keys.len() - pending.len(), self.keys.len()),
            scatter_finished_percentage: percent(scattered, regions.len()),
            regions_id: regions.iter().map(|id| id.0).collect(),
        }))
    }
}

/// Returns the region that starts at `key`, once the regions on both sides have been reported.
fn starting_at(tree: &RegionTree, key: &Bytes) -> Option<RegionId> {
    let region = &tree.left_neighbour(key).and(tree.find(key))?.region;
    (region.range.start == *key).then_some(region.id)
}

/// Rounds down, so that 100 means all. Like PD, returns 0 if there was nothing to do.
fn percent(part: usize, whole: usize) -> u64 {
    (100 * part / whole.max(1)) as u64
}
