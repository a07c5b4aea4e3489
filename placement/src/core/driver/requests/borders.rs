//! Lookups by keys, in the form in which the caller names them.
//!
//! TiKV's transactional clients ask for the memcomparable form of a key and decode the borders in the
//! answer; raw clients use keys as they are. Both share one map of regions (see
//! [`memcomparable`]), so the former get rounded borders, and the latter exact ones: with a rounded one,
//! a raw scan from region to region would pass over what lies between the two.
//!
//! A raw caller that goes from border to border may name a memcomparable key, too. So what a
//! connection has asked for before counts: see [`KeyForm::after`].

use std::sync::Arc;

use quorate_proto::{KeyRange, memcomparable};
use quorate_wire::pdpb;

use crate::core::tree::{RegionStatus, RegionTree};

/// In which form a caller names keys, as far as it has shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyForm {
    /// It has named none.
    #[default]
    Unknown,
    /// All of them memcomparable so far.
    Memcomparable,
    /// As they are.
    Plain,
}

impl KeyForm {
    /// After it has asked for `key`. One key that is not memcomparable tells for good. The empty one
    /// stands for the beginning of the map, in either form.
    #[must_use]
    pub fn after(self, key: &[u8]) -> Self {
        let is_memcomparable = memcomparable::decode(key).is_ok();
        match self {
            Self::Plain => Self::Plain,
            Self::Memcomparable if key.is_empty() || is_memcomparable => Self::Memcomparable,
            Self::Unknown if is_memcomparable => Self::Memcomparable,
            Self::Memcomparable | Self::Unknown => Self::Plain,
        }
    }
}

/// A request that names keys.
pub trait ByKey {
    /// The first one.
    fn key(&self) -> &[u8];
}

/// A request that names keys in that form.
#[derive(Clone, Debug)]
pub struct Lookup<R> {
    /// The request.
    pub request: R,
    /// The form.
    pub form: KeyForm,
}

impl<R: ByKey> Lookup<R> {
    /// From a caller that has shown that form before.
    pub fn new(request: R, before: KeyForm) -> Self {
        let form = before.after(request.key());
        Self { request, form }
    }

    /// The region that holds the key.
    pub(super) fn find(&self, tree: &RegionTree) -> Option<Arc<RegionStatus>> {
        let key = self.request.key();
        let found = match self.form {
            KeyForm::Memcomparable if key.is_empty() => tree.find(&memcomparable::encode(key)),
            KeyForm::Memcomparable | KeyForm::Unknown | KeyForm::Plain => tree.find(key),
        };
        found.and_then(|info| self.seen(info))
    }
}

impl<R> Lookup<R> {
    /// The region as the caller shall see it; nothing where none of its keys lie in it.
    pub(super) fn seen(&self, info: &Arc<RegionStatus>) -> Option<Arc<RegionStatus>> {
        match self.form {
            KeyForm::Unknown | KeyForm::Plain => Some(Arc::clone(info)),
            KeyForm::Memcomparable => {
                let range = memcomparable::round(&info.region.range)?;
                if range == info.region.range {
                    return Some(Arc::clone(info));
                }
                let mut rounded = RegionStatus::clone(info);
                rounded.region.range = range;
                Some(rounded.into())
            }
        }
    }

    /// The first regions of the range.
    pub(super) fn scan(
        &self,
        tree: &RegionTree,
        range: &KeyRange,
        limit: usize,
    ) -> Vec<Arc<RegionStatus>> {
        let regions = tree.overlapping(range).filter_map(|info| self.seen(info));
        regions.filter(|info| info.region.range.overlaps(range)).take(limit).collect()
    }
}

impl ByKey for pdpb::GetRegionRequest {
    fn key(&self) -> &[u8] {
        &self.region_key
    }
}

impl ByKey for pdpb::ScanRegionsRequest {
    fn key(&self) -> &[u8] {
        &self.start_key
    }
}

impl ByKey for pdpb::BatchScanRegionsRequest {
    fn key(&self) -> &[u8] {
        self.ranges.first().map_or(&[], |range| &range.start_key)
    }
}
