//! Keeps data requests away from a cluster that serves below the floor, whose stores may misread
//! them (`docs/design/routing.md#cluster-versions`).
//!
//! Administrative calls are not checked, because they upgrade such a cluster. A refusal is not
//! remembered, so a client works as soon as the version is raised.

use std::{sync::atomic::Ordering, time::Instant};

use quorate_proto::reason;
use quorate_proto::version::{FLOOR_RELEASE, FLOOR_VERSION};
use quorate_proto::wire::metapb::{Store, StoreState};
use quorate_proto::wire::placement::admin_client::AdminClient;
use quorate_proto::wire::placement::{Setting, SettingsRequest};

use super::PlacementClient;
use crate::base::error::{Error, Result};

impl PlacementClient {
    /// Returns true if the cluster is known to serve at or above the floor. This is not a stable API.
    #[doc(hidden)]
    pub fn has_reached_floor(&self) -> bool {
        self.core.has_reached_floor.load(Ordering::Relaxed)
    }

    /// Fails if the cluster serves below [`FLOOR_VERSION`].
    pub(crate) async fn check_floor(
        &self,
        operation: &'static str,
        deadline: Instant,
    ) -> Result<()> {
        let has_reached_floor = &self.core.has_reached_floor;
        if has_reached_floor.load(Ordering::Relaxed) {
            return Ok(());
        }
        // 0.1.8 does not report its version during discovery, but only to the role `monitor`.
        let call =
            |channel| async move { AdminClient::new(channel).settings(SettingsRequest {}).await };
        let evidence = match self.core.call(operation, deadline, call).await {
            Ok(response) => low_version(&response.settings),
            // After a refusal, the client has asked the leader for the members again.
            Err(Error::Refused { .. }) if has_reached_floor.load(Ordering::Relaxed) => None,
            // At a lower version, stores of 0.1.8 refuse by themselves what it does not allow.
            Err(Error::Refused { .. }) => old_store(&self.stores_until(deadline).await?),
            Err(error) => return Err(error),
        };
        if let Some(evidence) = evidence {
            return Err(Error::Refused {
                operation,
                reason: reason::cluster_below_floor(&evidence),
            });
        }
        has_reached_floor.store(true, Ordering::Relaxed);
        Ok(())
    }
}

/// Describes the cluster version, if it is below the floor.
fn low_version(settings: &[Setting]) -> Option<String> {
    let setting = settings.iter().find(|setting| setting.name == "cluster_version")?;
    let version: u32 = setting.value.parse().ok()?;
    (version < FLOOR_VERSION).then(|| format!("the cluster has version {version}"))
}

/// Describes a store whose release is older than [`FLOOR_RELEASE`], if there is one.
fn old_store(stores: &[Store]) -> Option<String> {
    let floor = parse_release(FLOOR_RELEASE)?;
    let mut present = stores.iter().filter(|store| store.state() != StoreState::Tombstone);
    let old = present.find(|store| parse_release(&store.version).is_some_and(|it| it < floor))?;
    Some(format!("s{} runs {}", old.id, old.version))
}

/// Returns the numbers of a release such as `0.1.7+1a2b3c4`.
fn parse_release(version: &str) -> Option<Vec<u32>> {
    let numbers = version.split(['+', '-']).next()?;
    numbers.split('.').map(|number| number.parse().ok()).collect()
}
