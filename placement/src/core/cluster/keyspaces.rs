//! The registry of named keyspaces (`docs/design/routing.md#keyspaces`).
//!
//! Invariants: an id belongs to one name forever, even after its keyspace is removed. A name has
//! at most one keyspace that is not removed. Repeating a change has no effect.

use std::collections::BTreeMap;

use quorate_proto::keyspace::{DEFAULT_NAME, MAX_ID, MAX_KEYSPACES, check_name};
use quorate_proto::wire::placement::keyspace_entry::State;
use quorate_proto::wire::placement::{KeyspaceChange, KeyspaceEntry};

/// All keyspaces and the tombstones of removed ones, indexed by id and by name.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyspaceRegistry {
    by_id: BTreeMap<u32, KeyspaceEntry>,
    /// The ids of the keyspaces that are not removed.
    by_name: BTreeMap<String, u32>,
}

impl Default for KeyspaceRegistry {
    fn default() -> Self {
        let mut registry = Self { by_id: BTreeMap::new(), by_name: BTreeMap::new() };
        registry.insert(KeyspaceEntry { name: DEFAULT_NAME.to_owned(), ..Default::default() });
        registry
    }
}

impl KeyspaceRegistry {
    /// Returns the keyspace with this name, unless it is removed.
    pub fn named(&self, name: &str) -> Option<&KeyspaceEntry> {
        self.get(*self.by_name.get(name)?)
    }

    /// Returns the id of the keyspace with this name, unless its removal has begun.
    pub fn enabled_id(&self, name: &str) -> Option<u32> {
        self.named(name).filter(|entry| entry.state() == State::Enabled).map(|entry| entry.id)
    }

    /// Returns the keyspace or the tombstone with this id.
    pub fn get(&self, id: u32) -> Option<&KeyspaceEntry> {
        self.by_id.get(&id)
    }

    /// Returns the keyspaces and tombstones from `first_id` on, by id.
    pub fn starting_at(&self, first_id: u32) -> impl Iterator<Item = &KeyspaceEntry> {
        self.by_id.range(first_id..).map(|(_, entry)| entry)
    }

    /// Validates a change and returns the resulting entry.
    ///
    /// # Errors
    /// The reason why the change is refused, as a user-visible message.
    pub fn validate_change(&self, change: &KeyspaceChange) -> Result<KeyspaceEntry, String> {
        let &KeyspaceChange { id, ref name, state, at_ms } = change;
        check_name(name)?;
        if !(1..=MAX_ID).contains(&id) {
            return Err(format!("a keyspace id must be between 1 and {MAX_ID}"));
        }
        let wanted =
            State::try_from(state).map_err(|_| format!("{state} is not a valid keyspace state"))?;
        let before = self.get(id);
        if let Some(other) = before.filter(|it| it.name != *name) {
            return Err(format!(
                "id {id} was given to the keyspace {}, and ids are not reused",
                other.name
            ));
        }
        match (before.map(|it| (it.state(), it)), wanted) {
            (Some((State::Enabled, same)), State::Enabled)
            | (Some((State::Removing | State::Removed, same)), State::Removing)
            | (Some((State::Removed, same)), State::Removed) => Ok(same.clone()),
            (Some((State::Enabled, entry)), State::Removing)
            | (Some((State::Removing, entry)), State::Removed) => {
                Ok(KeyspaceEntry { state, state_changed_ms: at_ms, ..entry.clone() })
            }
            (None | Some((State::Removing | State::Removed, _)), State::Enabled) => {
                self.check_can_create(name)?;
                let name = name.clone();
                Ok(KeyspaceEntry { id, name, state, created_ms: at_ms, state_changed_ms: at_ms })
            }
            (Some((State::Enabled, _)), State::Removed) => {
                Err(format!("the removal of the keyspace {name} has not begun"))
            }
            (None, State::Removing | State::Removed) => {
                Err(format!("there is no keyspace {name} with id {id}"))
            }
        }
    }

    /// Adds or replaces an entry that [`Self::validate_change`] returned, now or before a restart.
    pub(crate) fn insert(&mut self, entry: KeyspaceEntry) {
        if entry.state() != State::Removed {
            self.by_name.insert(entry.name.clone(), entry.id);
        } else if self.by_name.get(&entry.name) == Some(&entry.id) {
            self.by_name.remove(&entry.name);
        }
        self.by_id.insert(entry.id, entry);
    }

    fn check_can_create(&self, name: &str) -> Result<(), String> {
        match self.named(name) {
            Some(other) if other.state() == State::Removing => Err(format!(
                "the keyspace {name} is being removed; finish that with `quorate keyspace remove`"
            )),
            Some(other) => Err(format!("the keyspace {name} exists already, with id {}", other.id)),
            None if self.by_name.len() >= MAX_KEYSPACES => {
                Err(format!("limit reached: at most {MAX_KEYSPACES} keyspaces; remove some"))
            }
            None => Ok(()),
        }
    }
}
