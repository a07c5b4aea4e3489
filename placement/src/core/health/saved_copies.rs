//! Remembers which stores may have saved copies of disputed replicas
//! (`docs/design/damage.md#disputed-keys`).
//!
//! A running store counts its copies in each report. A stopped one cannot, so the leader *holds* the
//! removal of every store that may have any, until that store has counted none. A hold begins and
//! ends with a replicated event, so each leader finds the same holds.

use std::collections::{BTreeMap, BTreeSet};

use quorate_consensus::host::conditions::ConditionKind;
use quorate_consensus::time::Instant;
use quorate_proto::{StoreId, phrase};

use crate::core::cluster::events::{PendingEvent, Severity};
use crate::core::cluster::stores::{PersistedStoreState, StoreContacts};
use crate::core::replicated::state::ClusterState;

/// The kind of the event that begins a hold. A store's own report of a copy begins one too.
const HELD: &str = "removal-held";
/// The kind of the event that ends a hold.
const RELEASED: &str = "removal-released";

/// The stores that may have saved copies.
#[derive(Debug, Default)]
pub struct SavedCopies {
    /// The sequence number of the last event that was read.
    last_read: u64,
    /// The held stores, each with the sequence number of its event once that is replicated.
    held: BTreeMap<StoreId, Option<u64>>,
    /// The stores that were leaving at the last update.
    leaving: BTreeSet<StoreId>,
}

impl SavedCopies {
    /// Returns whether a store may have copies, so that its silence does not justify its removal.
    pub fn is_held(&self, store: StoreId) -> bool {
        self.held.contains_key(&store)
    }

    /// Begins and ends holds. Returns the events that record those changes.
    pub fn update(
        &mut self,
        state: &ClusterState,
        contacts: &mut StoreContacts,
        has_disputes: bool,
        now: Instant,
        now_ms: u64,
    ) -> Vec<PendingEvent> {
        self.read_events(state, contacts);
        let mut events = Vec::new();
        for store in state.stores().values().filter(|store| !store.persisted_state.is_gone()) {
            let id = store.id;
            if !matches!(store.persisted_state, PersistedStoreState::Leaving { .. }) {
                self.leaving.remove(&id);
            } else if self.leaving.insert(id) {
                // Since its last report, it may have received a replica and saved it.
                contacts.mark_outdated(id);
            }
            let current = contacts.last(id).filter(|contact| contact.is_current());
            let count = current.map(|contact| contact.stats.saved_copies);
            let hold = self.held.get(&id).copied();
            if hold.is_some() && count == Some(0) {
                self.held.remove(&id);
                let text = phrase![id, " has no saved replicas, so they do not hold its removal"];
                // The log could evict an informational event earlier than the one that this ends.
                let event = PendingEvent::new(Severity::Warning, RELEASED, text, now_ms);
                events.push(event.with_node(id));
                continue;
            }
            let needs_event = match hold {
                Some(sequence) => sequence.is_some_and(|it| !state.events().contains(it)),
                // A store that is out of contact may save a copy without being able to report it. It
                // may also still have a disputed replica that its region has removed.
                None => {
                    count.is_some_and(|copies| copies > 0)
                        || (has_disputes && !contacts.is_serving(store, now))
                }
            };
            if needs_event {
                self.held.insert(id, None);
                contacts.mark_outdated(id);
                let text = phrase![
                    id,
                    " may have the only right copy of a disputed replica; it is not removed until \
                     it reports that it has none, or is declared dead"
                ];
                events.push(PendingEvent::new(Severity::Warning, HELD, text, now_ms).with_node(id));
            }
        }
        events
    }

    fn read_events(&mut self, state: &ClusterState, contacts: &mut StoreContacts) {
        for event in state.events().after(self.last_read, 0) {
            let store = StoreId::from(event.content.node);
            let kind = event.content.kind;
            if kind == HELD || kind == ConditionKind::ReplicaSaved.name() {
                self.held.insert(store, Some(event.sequence));
                // The reports so far may predate the copy, so they must not end the hold.
                contacts.mark_outdated(store);
            } else if kind == RELEASED {
                self.held.remove(&store);
            }
        }
        self.last_read = state.events().last();
    }
}
