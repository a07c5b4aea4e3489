//! What a transaction knows about the keys that it has tried to lock pessimistically.
//!
//! Only a granted lock can be the primary or take part in the commit. A key is *in doubt* if a
//! request for it has had no response. That request may take the lock at any later time, so the key
//! needs a commit or rollback record when the transaction ends.

use std::collections::BTreeSet;

use bytes::Bytes;

#[derive(Clone, Debug, Default)]
pub(super) struct LockSet {
    /// The first key that was granted.
    pub(super) primary: Option<Bytes>,
    pub(super) granted: BTreeSet<Bytes>,
    /// May include granted keys.
    pub(super) in_doubt: BTreeSet<Bytes>,
    /// The keys of the latest request, which the next attempt of a starving transaction reserves.
    pub(super) last_requested: Vec<Bytes>,
}

impl LockSet {
    /// Records a request before it is sent. Returns the keys that were not in doubt before.
    pub(super) fn on_request(&mut self, keys: &[Bytes]) -> Vec<Bytes> {
        self.last_requested = keys.to_vec();
        keys.iter().filter(|key| self.in_doubt.insert(Bytes::clone(key))).cloned().collect()
    }

    /// Records that no attempt at a request was lost. `keys` is the result of [`Self::on_request`].
    pub(super) fn on_response(&mut self, keys: &[Bytes]) {
        for key in keys {
            self.in_doubt.remove(key);
        }
    }

    /// Records granted locks. Returns true if the first of them has become the primary.
    pub(super) fn on_granted(&mut self, keys: &[Bytes]) -> bool {
        let is_first = self.primary.is_none();
        self.primary.get_or_insert_with(|| keys[0].clone());
        self.granted.extend(keys.iter().cloned());
        is_first
    }

    /// Moves the keys in doubt that `selects` accepts into a set of their own.
    pub(super) fn take_in_doubt(&mut self, selects: impl Fn(&Bytes) -> bool) -> Self {
        let (in_doubt, kept) = std::mem::take(&mut self.in_doubt).into_iter().partition(selects);
        self.in_doubt = kept;
        Self { in_doubt, ..Self::default() }
    }

    /// Returns true if the transaction certainly holds no lock.
    pub(super) fn is_empty(&self) -> bool {
        self.granted.is_empty() && self.in_doubt.is_empty()
    }
}
