//! Self-clocked fair queueing on two levels: among callers, and among each caller's flows.
//!
//! On each level, a member's next item has a *tag*: the virtual time at which the member appeared,
//! plus the sizes that it has been served since, plus that item's size. The lowest tag is served
//! first and becomes the virtual time. Busy members therefore get equal amounts, and a small item of
//! an idle member precedes all larger ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::ClientId;

/// The most that an item's size adds to its tag. The rest delays the member's next item, so that a
/// large one does not wait until every other member has been served as much.
const MAX_TAG_SIZE: usize = 32 << 10;
/// Maximum number of members whose places are kept.
const MAX_KEPT_PLACES: usize = 1_024;

/// The small or the large items of one connection. They are separate, because a connection may
/// carry the requests of many users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flow {
    /// The connection and its caller.
    pub client: ClientId,
    /// Whether the items are small.
    pub is_small: bool,
}

/// Orders distinct items of any size. Within a flow, and among equal tags, the lowest is first.
#[derive(Debug)]
pub struct FairOrder<T: Ord + Copy> {
    callers: Turns<Arc<str>, Turns<FlowKey, Items<T>>>,
}

type FlowKey = (Arc<str>, bool);

impl<T: Ord + Copy> Default for FairOrder<T> {
    fn default() -> Self {
        Self { callers: Turns::default() }
    }
}

impl<T: Ord + Copy> FairOrder<T> {
    /// Adds an item.
    pub fn insert(&mut self, flow: &Flow, item: T, size: usize) {
        self.callers.update(&flow.client.caller, false, |flows| {
            flows.update(&flow.key(), false, |items| {
                items.sizes.insert(item, size);
                items.total += size;
            });
        });
    }

    /// Returns the item whose turn it is.
    pub fn first(&self) -> Option<T> {
        self.callers.first().map(|(item, _)| item)
    }

    /// Returns the next item of every flow, starting with [`Self::first`].
    pub fn heads(&self) -> impl Iterator<Item = T> {
        let callers = self.callers.heads.values().map(|caller| &self.callers.members[caller]);
        callers.flat_map(|caller| caller.queue.heads.keys().map(|(_, item)| *item))
    }

    /// Returns the items of each flow whose total size is at most `max_total`, in their order.
    pub fn short_flows(&self, max_total: usize) -> impl Iterator<Item = Vec<T>> {
        let callers = self.callers.members.values();
        let flows = callers.flat_map(|caller| caller.queue.members.values());
        let short = flows.filter(move |flow| flow.queue.total <= max_total);
        short.map(|flow| flow.queue.sizes.keys().copied().collect())
    }

    /// Removes the next item of a flow, and charges the flow and its caller for it.
    pub fn serve(&mut self, flow: &Flow) {
        let Some((item, size)) = self.items(flow).and_then(Queue::first) else { return };
        self.callers.serve(&flow.client.caller, size, |flows| {
            flows.serve(&flow.key(), size, |items| items.remove(item));
        });
    }

    /// Removes an item without a charge. If it was the last of its flow, the flow returns to the
    /// same place. Otherwise a client whose attempts are shorter than a round would have no turn.
    pub fn withdraw(&mut self, flow: &Flow, item: T) {
        self.callers.update(&flow.client.caller, true, |flows| {
            flows.update(&flow.key(), true, |items| items.remove(item));
        });
    }

    /// Returns true if the flow has items.
    pub fn contains(&self, flow: &Flow) -> bool {
        self.items(flow).is_some()
    }

    /// Returns the total size of the caller that has the most, and the items of its heaviest flow
    /// from the last to the first.
    pub fn heaviest(&self) -> Option<(usize, impl Iterator<Item = T>)> {
        let caller = self.callers.heaviest()?;
        Some((caller.total, caller.heaviest()?.sizes.keys().rev().copied()))
    }

    fn items(&self, flow: &Flow) -> Option<&Items<T>> {
        Some(&self.callers.members.get(&flow.client.caller)?.queue.members.get(&flow.key())?.queue)
    }
}

impl Flow {
    fn key(&self) -> FlowKey {
        (Arc::clone(&self.client.connection), self.is_small)
    }
}

/// The items of a flow, or of a caller.
trait Queue: Default {
    type Item: Ord + Copy;
    /// Returns the next item and its size.
    fn first(&self) -> Option<(Self::Item, usize)>;
    /// Returns the size of all items.
    fn total(&self) -> usize;
}

#[derive(Debug)]
struct Items<T> {
    sizes: BTreeMap<T, usize>,
    total: usize,
}

impl<T> Default for Items<T> {
    fn default() -> Self {
        Self { sizes: BTreeMap::new(), total: 0 }
    }
}

impl<T: Ord + Copy> Items<T> {
    fn remove(&mut self, item: T) {
        self.total -= self.sizes.remove(&item).unwrap_or(0);
    }
}

impl<T: Ord + Copy> Queue for Items<T> {
    type Item = T;

    fn first(&self) -> Option<(T, usize)> {
        self.sizes.first_key_value().map(|(item, size)| (*item, *size))
    }

    fn total(&self) -> usize {
        self.total
    }
}

/// One level: the members that have items.
#[derive(Debug)]
struct Turns<K, Q: Queue> {
    members: BTreeMap<K, Member<Q>>,
    /// The members by the tags of their next items.
    heads: BTreeMap<(u64, Q::Item), K>,
    virtual_time: u64,
    total: usize,
    /// The `served_at` of members whose last item was withdrawn, and that item's size.
    kept_places: BTreeMap<K, (u64, usize)>,
}

#[derive(Debug)]
struct Member<Q> {
    queue: Q,
    /// The virtual time at which it appeared, plus the sizes that it has been served since.
    served_at: u64,
}

impl<K, Q: Queue> Default for Turns<K, Q> {
    fn default() -> Self {
        let (members, heads, virtual_time, total, kept_places) = Default::default();
        Self { members, heads, virtual_time, total, kept_places }
    }
}

impl<K: Ord + Clone, Q: Queue> Turns<K, Q> {
    fn update(&mut self, key: &K, keeps_place: bool, change: impl FnOnce(&mut Q)) {
        let mut member = self.take(key);
        let size = member.queue.total().min(MAX_TAG_SIZE);
        change(&mut member.queue);
        if keeps_place && member.head().is_none() {
            if self.kept_places.len() >= MAX_KEPT_PLACES {
                self.kept_places.clear();
            }
            self.kept_places.insert(key.clone(), (member.served_at.min(self.virtual_time), size));
        }
        self.put(key, member);
    }

    fn serve(&mut self, key: &K, size: usize, remove: impl FnOnce(&mut Q)) {
        let mut member = self.take(key);
        self.virtual_time = self.virtual_time.max(tag(member.served_at, size));
        member.served_at += size as u64;
        remove(&mut member.queue);
        self.put(key, member);
    }

    /// Removes a member, or creates it.
    fn take(&mut self, key: &K) -> Member<Q> {
        let Some(member) = self.members.remove(key) else {
            // A kept place is worth one turn, however long the member has been away.
            let (place, size) = self.kept_places.remove(key).unwrap_or((self.virtual_time, 0));
            let served_at = place.max(self.virtual_time.saturating_sub(size as u64));
            return Member { queue: Q::default(), served_at };
        };
        if let Some(head) = member.head() {
            self.heads.remove(&head);
        }
        self.total -= member.queue.total();
        member
    }

    /// Adds a member, unless it has no items.
    fn put(&mut self, key: &K, member: Member<Q>) {
        if let Some(head) = member.head() {
            self.heads.insert(head, key.clone());
            self.total += member.queue.total();
            self.members.insert(key.clone(), member);
        }
    }

    fn heaviest(&self) -> Option<&Q> {
        self.members.values().map(|member| &member.queue).max_by_key(|queue| queue.total())
    }
}

impl<K: Ord, Q: Queue> Queue for Turns<K, Q> {
    type Item = Q::Item;

    fn first(&self) -> Option<(Q::Item, usize)> {
        self.members[self.heads.first_key_value()?.1].queue.first()
    }

    fn total(&self) -> usize {
        self.total
    }
}

impl<Q: Queue> Member<Q> {
    fn head(&self) -> Option<(u64, Q::Item)> {
        self.queue.first().map(|(item, size)| (tag(self.served_at, size), item))
    }
}

fn tag(served_at: u64, size: usize) -> u64 {
    served_at + size.min(MAX_TAG_SIZE) as u64
}
