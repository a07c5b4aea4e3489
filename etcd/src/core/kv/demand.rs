//! Counts the running transactions that may write each key, so that those which share one join the
//! same queue.

use std::collections::{BTreeMap, btree_map::Entry};
use std::hash::BuildHasher;

use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;

/// The counts, by the hashes of the keys. A collision only leads to a worse choice.
#[derive(Default)]
pub(super) struct Demand(Mutex<BTreeMap<u64, usize>>);

/// One transaction's part of the counts.
pub(super) struct Claim<'a> {
    demand: &'a Demand,
    hashes: Vec<u64>,
    /// The first of its keys that most transactions may write.
    pub(super) busiest: Option<Bytes>,
}

impl Demand {
    pub(super) fn claim(&self, mut keys: Vec<&Bytes>) -> Claim<'_> {
        keys.sort_unstable();
        keys.dedup();
        let hashes = Vec::from_iter(keys.iter().map(|key| FxBuildHasher.hash_one(key)));
        let (mut counts, mut busiest, mut most) = (self.0.lock(), None, 0);
        for (key, hash) in keys.into_iter().zip(&hashes) {
            let count = counts.entry(*hash).or_default();
            *count += 1;
            if *count > most {
                (busiest, most) = (Some(key), *count);
            }
        }
        Claim { demand: self, hashes, busiest: busiest.cloned() }
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut counts = self.demand.0.lock();
        for hash in &self.hashes {
            if let Entry::Occupied(entry) = counts.entry(*hash).and_modify(|count| *count -= 1)
                && *entry.get() == 0
            {
                entry.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transactions_choose_the_key_that_they_share() {
        let demand = Demand::default();
        let claims = [["z", "a"], ["b", "z"], ["z", "b"], ["d", "c"]]
            .map(|keys| demand.claim(keys.map(Bytes::from).iter().collect()));
        assert_eq!(claims.map(|it| it.busiest.clone().unwrap()), ["a", "z", "z", "c"]);
        assert!(demand.0.lock().is_empty());
    }
}
