//! Keeps a store from joining and from starting Raft until its cluster has reached the floor
//! (`docs/design/routing.md#the-floor`).
//!
//! Nothing is recorded during the wait, so the store can still return to an older release.

use quorate_engine::EngineError;
use quorate_proto::StoreId;
use quorate_proto::version::{FLOOR_RELEASE, FLOOR_VERSION};
use quorate_proto::wire::placement::Setting;

use super::cluster_cache::ClusterCache;

/// A store's wait for placement to show a cluster version at or above the floor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FloorWait {
    has_joined: bool,
    /// The version in placement's last response.
    placement_version: Option<u32>,
}

impl FloorWait {
    /// Returns the wait of a starting store, or `None` if it may start. A store without an id always
    /// asks, because a version that it has recorded may be that of another cluster.
    pub fn begin(store: StoreId, cache: &ClusterCache) -> Option<Self> {
        let has_joined = store.0 != 0;
        let may_start = has_joined && cache.version() >= FLOOR_VERSION;
        (!may_start).then_some(Self { has_joined, placement_version: None })
    }

    /// Processes placement's cluster settings. Returns true once the floor is durably recorded.
    ///
    /// A higher version is left to the heartbeats, which follow a join that has checked this store's
    /// release. Recording it here could lock this release out of its own directory.
    ///
    /// # Errors
    /// The engine cannot be written: the process must stop.
    pub fn on_settings(
        &mut self,
        settings: &[Setting],
        cache: &ClusterCache,
    ) -> Result<bool, EngineError> {
        let setting = settings.iter().find(|setting| setting.name == "cluster_version");
        self.placement_version = setting.and_then(|setting| setting.value.parse().ok());
        let has_floor = self.placement_version.is_some_and(|version| version >= FLOOR_VERSION);
        if has_floor {
            cache.raise_version(FLOOR_VERSION)?;
        }
        Ok(has_floor)
    }

    /// Says why the store does not serve, and how to end the wait. Returns `None` for a new store
    /// that has no response yet, since nothing indicates that its cluster is old.
    pub fn reason(&self) -> Option<String> {
        let cause = match self.placement_version {
            Some(version) => format!("the cluster has version {version}"),
            None if self.has_joined => "placement has not responded".to_owned(),
            None => return None,
        };
        Some(format!(
            "waiting for cluster_version {FLOOR_VERSION}, but {cause}: start all processes on this \
             release, or run all on {FLOOR_RELEASE}, also this store, and then run `quorate \
             settings set cluster_version={FLOOR_VERSION}`"
        ))
    }
}
