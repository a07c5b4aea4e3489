//! Applies changes of settings, and `Plan`s: batches of updates to operators, to the states of
//! joining and leaving members, to the list of slow stores, and to the event log.

use quorate_engine::WriteBatch;
use quorate_proto::PeerId;
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::placement_state::PauseScheduler;

use super::ClusterState;
use crate::core::replicated::command::{Command, Plan};
use crate::core::replicated::record::{self, StoredRecord};
use crate::core::replicated::settings::{
    BadSetting, CLUSTER_VERSION_NAME, IF_RULES, PAUSED, REPLICAS,
};

impl ClusterState {
    pub(super) fn save_plan(&mut self, plan: Plan, batch: &mut WriteBatch) {
        let Plan { operators, ended, lifecycles, events, outcomes, slow_stores, receipts } = plan;
        for receipt in receipts {
            self.receipts.record(receipt, batch);
        }
        if let Some(stores) = slow_stores {
            StoredRecord::SlowStores(stores.clone()).put(batch);
            self.slow_stores = stores;
        }
        for operator in operators {
            StoredRecord::Operator(operator.clone()).put(batch);
            self.operators.insert(operator.id, operator);
        }
        for id in ended {
            if self.operators.remove(&id).is_some() {
                record::delete_operator(batch, id);
            }
        }
        for (region, mut records) in lifecycles {
            for record in &mut records {
                if record.peer == PeerId(0) {
                    // Reuse the id from an earlier proposal of this record, or allocate one.
                    let known = self.lifecycles.get(&region).and_then(|known| {
                        known.iter().find(|known| {
                            known.node == record.node && known.joined_ms == record.joined_ms
                        })
                    });
                    record.peer = match known {
                        Some(known) => known.peer,
                        None => PeerId(self.take_ids(1, batch)),
                    };
                }
            }
            if records.is_empty() {
                self.lifecycles.remove(&region);
                record::delete_lifecycle(batch, region);
            } else {
                StoredRecord::Lifecycle(region, records.clone()).put(batch);
                self.lifecycles.insert(region, records);
            }
        }
        let (added, dropped) = self.events.append(events);
        for event in added {
            StoredRecord::Event(event).put(batch);
        }
        for sequence in dropped {
            record::delete_event(batch, sequence);
        }
        let (added, dropped) = self.ended_operators.append(outcomes);
        for (number, ended) in added {
            StoredRecord::EndedOperator(number, ended).put(batch);
        }
        for number in dropped {
            record::delete_ended(batch, number);
        }
        self.plans_generation += 1;
    }

    /// Returns the change of settings that pauses or resumes a scheduler in the current state.
    pub(super) fn pause_as_setting(&self, pause: &PauseScheduler) -> Command {
        let mut paused = self.settings.paused_schedulers();
        match pause.paused {
            true => paused.insert(pause.name.clone()),
            false => paused.remove(&pause.name),
        };
        Command::ChangeSettings(vec![(PAUSED.to_owned(), Vec::from_iter(paused).join(","))])
    }

    /// Validates a change of settings against the current state. Every member repeats this when it
    /// applies the change, so it must accept whatever an earlier release accepted.
    ///
    /// # Errors
    /// The first invalid change.
    pub fn check_settings(&self, changes: &[(String, String)]) -> Result<(), BadSetting> {
        let replicas = self.cluster.map_or(3, |cluster| cluster.replicas);
        self.settings.check(changes, replicas)?;
        let version = self.cluster.map_or(KNOWN_VERSION, |cluster| cluster.version);
        for (name, value) in changes {
            let is_downgrade = value.parse::<u32>().is_ok_and(|value| value < version);
            if name == CLUSTER_VERSION_NAME && is_downgrade {
                return Err(BadSetting::VersionDowngrade { now: version });
            }
        }
        Ok(())
    }

    /// Applies a change of settings. `replicas` and `cluster_version` are stored in the cluster
    /// record, and all others in the settings record.
    pub(super) fn change_settings(
        &mut self,
        changes: &[(String, String)],
        batch: &mut WriteBatch,
    ) -> Result<(), BadSetting> {
        let changes = match changes {
            [(name, text), rest @ ..] if name == IF_RULES => {
                let why = "placement.rules has changed meanwhile: run the command again";
                let is_unchanged = text == self.settings.placement_rules();
                is_unchanged.then_some(rest).ok_or_else(|| BadSetting::Conflict(why.to_owned()))?
            }
            _ => changes,
        };
        self.check_settings(changes)?;
        let mut others = Vec::new();
        for (name, value) in changes {
            match (name.as_str(), value.parse::<u32>(), &mut self.cluster) {
                (REPLICAS, Ok(value), Some(cluster)) => cluster.replicas = value,
                (CLUSTER_VERSION_NAME, Ok(value), Some(cluster)) => cluster.version = value,
                _ => others.push((name.clone(), value.clone())),
            }
        }
        if let Some(cluster) = self.cluster {
            StoredRecord::Cluster(cluster).put(batch);
        }
        if !others.is_empty() {
            self.settings.change(&others);
            StoredRecord::Settings(self.settings.clone()).put(batch);
        }
        Ok(())
    }

    /// Returns all settings with their current values.
    pub fn all_settings(
        &self,
    ) -> Vec<(&'static crate::core::replicated::settings::SettingDefinition, String)> {
        let value = |definition: &'static crate::core::replicated::settings::SettingDefinition| {
            let cluster = self.cluster.as_ref();
            let value = match definition.name {
                REPLICAS => cluster.map(|cluster| cluster.replicas.to_string()),
                CLUSTER_VERSION_NAME => cluster.map(|cluster| cluster.version.to_string()),
                _ => Some(self.settings.text(definition).to_owned()),
            };
            (definition, value.unwrap_or_else(|| definition.default.to_owned()))
        };
        crate::core::replicated::settings::DEFINITIONS.iter().map(value).collect()
    }
}
