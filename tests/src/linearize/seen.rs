//! State of the linearizability search: the operations ordered so far, and the visited nodes.

use std::collections::HashMap;
use std::hash::Hash;

use super::timeline::OpId;

/// A bitset of the operations that the search has placed in its order.
///
/// Operations with known and with unknown outcomes use separate 64-bit words. Known ones are placed
/// roughly in call order, so outside a short window their words are all ones or all zeros. The size
/// of that window ([`Placed::window`]) depends on the history's concurrency, not on its length.
pub(super) struct Placed {
    words: Vec<u64>,
    completed: usize,
    completed_words: usize,
}

impl Placed {
    /// Creates an empty set for `total` operations, of which `completed` have a known outcome.
    pub(super) fn new(completed: usize, total: usize) -> Placed {
        let completed_words = completed.div_ceil(64);
        let unknown_words = (total - completed).div_ceil(64);
        Placed { words: vec![0; completed_words + unknown_words], completed, completed_words }
    }

    pub(super) fn insert(&mut self, id: OpId) {
        let (word, bit) = self.position(id);
        self.words[word] |= bit;
    }

    pub(super) fn remove(&mut self, id: OpId) {
        let (word, bit) = self.position(id);
        self.words[word] &= !bit;
    }

    pub(super) fn contains(&self, id: OpId) -> bool {
        let (word, bit) = self.position(id);
        self.words[word] & bit != 0
    }

    /// Returns a compact, unique encoding of the bits of known operations: the number of leading
    /// all-ones words, followed by the remaining words up to the last nonzero one.
    fn window(&self) -> PlacedBits {
        let known = &self.words[..self.completed_words];
        let full = known.iter().take_while(|&&word| word == u64::MAX).count();
        let empty = known[full..].iter().rev().take_while(|&&word| word == 0).count();
        let window = &known[full..known.len() - empty];
        let mut key = Vec::with_capacity(1 + window.len());
        key.push(full as u64);
        key.extend_from_slice(window);
        key.into_boxed_slice()
    }

    /// Returns the bits of the operations with an unknown outcome.
    fn unknown(&self) -> &[u64] {
        &self.words[self.completed_words..]
    }

    fn position(&self, id: OpId) -> (usize, u64) {
        match id.0.checked_sub(self.completed) {
            None => (id.0 / 64, 1 << (id.0 % 64)),
            Some(unknown) => (self.completed_words + unknown / 64, 1 << (unknown % 64)),
        }
    }
}

/// The nodes that the search has reached.
///
/// For each state and set of known operations, stores the minimal sets of unknown operations: none
/// is a subset of another. An operation with an unknown outcome may be placed later or never, so a
/// node that has placed only a subset of them can continue in every way that the other can.
pub(super) struct SeenNodes<S> {
    nodes: HashMap<(PlacedBits, S), Vec<PlacedBits>>,
}

type PlacedBits = Box<[u64]>;

impl<S> Default for SeenNodes<S> {
    fn default() -> Self {
        SeenNodes { nodes: HashMap::new() }
    }
}

impl<S: Clone + Eq + Hash> SeenNodes<S> {
    /// Records a node. Returns `false` if an already visited node subsumes it.
    pub(super) fn insert(&mut self, placed: &Placed, state: &S) -> bool {
        let unknown = placed.unknown();
        let sets = self.nodes.entry((placed.window(), state.clone())).or_default();
        if sets.iter().any(|set| subset(set, unknown)) {
            return false;
        }
        sets.retain(|set| !subset(unknown, set));
        sets.push(unknown.into());
        true
    }
}

fn subset(small: &[u64], large: &[u64]) -> bool {
    small.iter().zip(large).all(|(small, large)| small & !large == 0)
}
