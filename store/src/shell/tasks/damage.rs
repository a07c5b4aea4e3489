//! Handles damaged storage: takes the affected replicas out of service (quarantine), has the engine
//! remove the damaged data, and reports both, as well as the saved copies of disputed replicas. The
//! decisions are in [`crate::core::replica::quarantine`] and [`crate::core::replica::saved`].

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_consensus::shell::Node;
use quorate_engine::{Engine, EngineError, space};
use quorate_proto::wire::placement::incident::Level;
use quorate_proto::{KeyRange, PeerId, RegionId};

use super::driver::AgentDriver;
use crate::core::replica::quarantine::{
    DamageFinding, damaged_replicas, rebuilding_regions, repair,
};
use crate::core::replica::saved;
use crate::core::{Applier, RegionDirectory, SharedApplier};
use crate::shell::in_flight::token::RequestToken;
use crate::shell::process::fatal::FatalErrors;

/// Interval between checks for damage that the engine has detected.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of regions listed in a message, and of events for lasting damage per poll.
const MAX_NAMED: usize = 8;

/// Repairs the replicas of one store.
#[derive(Clone)]
pub(crate) struct DamageHandler {
    directory: Arc<RegionDirectory>,
    applier: Arc<SharedApplier>,
    engine: Arc<dyn Engine>,
    dir: PathBuf,
    node: Arc<Node<RequestToken>>,
    fatal: FatalErrors,
    /// The reasons of the lasting damage for which an event was recorded.
    reported: Arc<Mutex<BTreeSet<String>>>,
}

impl DamageHandler {
    /// Starts a task that polls the engine for damage until the process exits.
    pub(crate) fn start(store: &AgentDriver, applier: Arc<SharedApplier>) -> Self {
        let directory = Arc::clone(applier.lock().directory());
        let (engine, node) = (Arc::clone(&store.joiner.engine), Arc::clone(&store.node));
        let handler = Self {
            directory,
            applier,
            engine,
            dir: store.joiner.dir.clone(),
            node,
            fatal: store.fatal.clone(),
            reported: Arc::default(),
        };
        let (task, fatal) = (handler.clone(), store.fatal.clone());
        store.fatal.spawn(async move {
            loop {
                let handler = task.clone();
                match tokio::task::spawn_blocking(move || handler.poll()).await {
                    Ok(Ok(())) => tokio::time::sleep(POLL_INTERVAL).await,
                    Ok(Err(error)) => return fatal.report(error.into()),
                    Err(error) => return fatal.report_panic(&error),
                }
            }
        });
        handler
    }

    /// Notes the verdict of a check of a local replica. Does not block.
    pub(crate) fn on_verdict(&self, keys: KeyRange, is_disputed: bool) {
        self.directory.disputes().observe(keys, is_disputed);
        let handler = self.clone();
        tokio::task::spawn_blocking(move || {
            if let Err(error) = handler.directory.disputes().persist(handler.engine.as_ref()) {
                handler.fatal.report(error.into());
            }
        });
    }

    /// Has `quarantine` take a replica out of service whose data differs from that of the other
    /// replicas. Does not block.
    pub(crate) fn rebuild(
        &self,
        region: RegionId,
        peer: PeerId,
        quarantine: fn(&mut Applier, RegionId) -> Result<bool, EngineError>,
    ) {
        let handler = self.clone();
        tokio::task::spawn_blocking(move || {
            let mut applier = handler.applier.lock();
            if handler.directory.get(region).is_some_and(|local| local.peer() == peer)
                && let Err(error) = quarantine(&mut applier, region)
            {
                handler.fatal.report(error.into());
            }
            drop(applier);
            handler.report_rebuilds();
        });
    }

    fn poll(&self) -> Result<(), EngineError> {
        let report = || {
            self.report_findings();
            self.report_rebuilds();
        };
        self.quarantine_diverged()?;
        // Compactions need the other half of the reserve.
        let kept = self.node.monitor().reserved_bytes() / 2;
        let free = space(&self.dir).map_or(u64::MAX, |it| it.available.saturating_sub(kept));
        let mut unsaved = self.applier.finish_removals(free)?;
        let outcome = repair(self.engine.as_ref(), || self.applier.lock(), None, report)?;
        let unrepairable = outcome.unrepairable;
        unsaved.extend(outcome.unsaved);
        let repaired = self.engine.take_repaired();
        self.node.monitor().report_repairs(repaired);
        self.report_unrepairable(&unrepairable);
        let text = |(region, reason)| {
            format!(
                "has damaged data in {region}, which has no other voter ({reason}); restore a backup"
            )
        };
        self.node.monitor().set_damage("only-replica", unrepairable.last().cloned().map(text));
        report();
        self.report_saved(&unsaved)
    }

    fn report_saved(&self, unsaved: &[RegionId]) -> Result<(), EngineError> {
        let copies = saved::settle(self.engine.as_ref(), self.directory.disputes())?;
        let mut regions: Vec<_> = copies.iter().map(|copy| RegionId(copy.region_id)).collect();
        regions.dedup();
        let text = || {
            format!(
                "has saved the former data of its disputed replicas of {}: fetch it with `quorate \
                 region collect`",
                list(&regions)
            )
        };
        let waiting = || {
            format!(
                "has no space to save its removed or damaged replicas of {}, which may be \
                 disputed: free some, and then fetch them with `quorate region collect`",
                list(unsaved)
            )
        };
        let text = (!regions.is_empty()).then(text).or((!unsaved.is_empty()).then(waiting));
        self.node.monitor().set_saved_replicas(text);
        Ok(())
    }

    fn quarantine_diverged(&self) -> Result<(), EngineError> {
        let mut regions = self.applier.take_forked();
        // Check without the applier's lock first, so as not to block applies.
        if damaged_replicas(&self.directory).iter().any(|local| local.view().is_diverged()) {
            regions.extend(self.applier.lock().quarantine_diverged()?);
        }
        if !regions.is_empty() {
            let text = format!(
                "has a history that contradicts the leader's log in {}; it rebuilds these \
                 replicas, and acknowledged writes may be lost",
                list(&regions)
            );
            self.node.monitor().record_event(Level::Critical, "log-diverged", text);
        }
        Ok(())
    }

    /// Records an event for each damaged key range that was handled, whether it was found by
    /// polling or while installing a snapshot.
    fn report_findings(&self) {
        let findings = self.applier.take_findings();
        for DamageFinding { reason, regions } in findings {
            let effect = match &regions[..] {
                [] => "no serving replica has keys there".to_owned(),
                regions => format!("it rebuilds its replicas of {}", list(regions)),
            };
            let text = format!("found a damaged file ({reason}); {effect}");
            self.node.monitor().record_event(Level::Warning, "damage-found", text);
        }
    }

    /// Records one event for each new damage that no other replica can repair.
    fn report_unrepairable(&self, damage: &[(RegionId, String)]) {
        let mut reported = self.reported.lock();
        let new = damage.iter().filter(|(_, reason)| reported.insert(reason.clone()));
        for (region, reason) in new.take(MAX_NAMED) {
            let text = format!("found a damaged file ({reason}); {region} has no other voter");
            self.node.monitor().record_event(Level::Warning, "damage-found", text);
        }
        *reported = damage.iter().map(|(_, reason)| reason.clone()).collect();
    }

    /// Updates the health condition that lists the damaged replicas, and wakes their Raft groups so
    /// that they request snapshots.
    fn report_rebuilds(&self) {
        let regions = rebuilding_regions(&self.directory);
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
