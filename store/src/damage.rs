//! Acts on damaged storage: quarantines the affected replicas, has the engine excise the damage, and
//! reports both. The decisions are in [`crate::core::quarantine`].

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_consensus::engine::{Engine, EngineError};
use quorate_consensus::node::Node;
use quorate_proto::wire::placement::incident::Level;
use quorate_proto::{PeerId, RegionId};

use crate::core::quarantine::{Containment, rebuilding};
use crate::core::{Applier, RegionDirectory};
use crate::fatal::Fatal;
use crate::placement::AgentDriver;
use crate::serve::RequestToken;

/// Interval between two looks at the damage that the engine has met.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Most regions that a message names.
const MAX_NAMED: usize = 8;

/// Repairs the replicas of one store.
#[derive(Clone)]
pub(crate) struct DamageHandler {
    engine: Arc<dyn Engine>,
    directory: Arc<RegionDirectory>,
    applier: Arc<Mutex<Applier>>,
    node: Arc<Node<RequestToken>>,
    fatal: Fatal,
}

impl DamageHandler {
    /// Watches the engine for as long as the process lives.
    pub(crate) fn start(store: &AgentDriver, applier: Arc<Mutex<Applier>>) -> Self {
        let directory = Arc::clone(applier.lock().directory());
        let (engine, node) = (Arc::clone(&store.joiner.engine), Arc::clone(&store.node));
        let handler = Self { engine, directory, applier, node, fatal: store.fatal.clone() };
        let (task, fatal) = (handler.clone(), store.fatal.clone());
        store.fatal.spawn(async move {
            loop {
                let handler = task.clone();
                match tokio::task::spawn_blocking(move || handler.poll()).await {
                    Ok(Ok(())) => tokio::time::sleep(POLL_INTERVAL).await,
                    Ok(Err(error)) => return fatal.report(error.into()),
                    Err(error) => return fatal.task(&error),
                }
            }
        });
        handler
    }

    /// Quarantines a replica whose data differs from that of the others. Does not block.
    pub(crate) fn rebuild(&self, region: RegionId, peer: PeerId) {
        let handler = self.clone();
        tokio::task::spawn_blocking(move || {
            let mut applier = handler.applier.lock();
            if handler.directory.get(region).is_some_and(|local| local.peer() == peer)
                && let Err(error) = applier.quarantine(region)
            {
                handler.fatal.report(error.into());
            }
            drop(applier);
            handler.report_rebuilds();
        });
    }

    fn poll(&self) -> Result<(), EngineError> {
        let mut unrepairable = None;
        for damage in self.engine.damage() {
            let containment = self.applier.lock().contain(&damage)?;
            match containment {
                Containment::Quarantined(regions) => {
                    self.quarantined(
                        &regions,
                        &format!("found a damaged file ({})", damage.reason),
                    );
                    self.report_rebuilds();
                    let result = self.engine.excise(&damage);
                    self.applier.lock().excised(&damage);
                    match result {
                        Err(error) if !error.is_fatal() => {
                            tracing::warn!(%error, "could not excise damage; will retry");
                        }
                        result => result?,
                    }
                }
                Containment::OnlyReplica(region) => {
                    unrepairable = Some(format!(
                        "has damaged data in {region}, which has no other voter ({}); restore a backup",
                        damage.reason
                    ));
                }
            }
        }
        self.node.monitor().set_damage("only-replica", unrepairable);
        self.report_rebuilds();
        Ok(())
    }

    /// Records an event about newly quarantined replicas.
    fn quarantined(&self, regions: &[RegionId], cause: &str) {
        let effect = match regions {
            [] => "no replica has keys there".to_owned(),
            regions => format!("it rebuilds its replicas of {}", list(regions)),
        };
        self.node.monitor().tell(Level::Warning, "damage-found", format!("{cause}; {effect}"));
    }

    /// Updates the condition, and wakes the groups so that they ask for snapshots.
    fn report_rebuilds(&self) {
        let regions = rebuilding(&self.directory);
        regions.iter().for_each(|region| self.node.wake(*region));
        let text = || format!("has damaged replicas that wait for a rebuild: {}", list(&regions));
        self.node.monitor().set_damage("replicas", (!regions.is_empty()).then(text));
    }
}

fn list(regions: &[RegionId]) -> String {
    let names: Vec<_> = regions.iter().take(MAX_NAMED).map(RegionId::to_string).collect();
    match regions.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}
