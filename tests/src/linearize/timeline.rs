//! The calls and returns of a history in order of time, as a linked list.
//!
//! The search unlinks an operation when it places the operation in the linearization, and relinks
//! it on backtracking. Both take constant time because an unlinked node keeps its own links
//! (dancing links). Nodes must be relinked in reverse order.

use super::Operation;

/// A dense operation id. Operations with a known outcome are numbered first, in call order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OpId(pub(super) usize);

/// A position in the list; greater is later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TimelineNode(usize);

/// The event at a node.
#[derive(Clone, Copy, Debug)]
pub(super) enum TimelineEvent {
    /// The operation may be linearized from here on.
    Call(OpId),
    /// The operation must have been linearized by now.
    Return(OpId),
}

/// A circular doubly linked list of events, with a sentinel node that carries no event.
pub(super) struct Timeline {
    events: Vec<TimelineEvent>,
    next: Vec<usize>,
    prev: Vec<usize>,
    /// For each operation, the node of its return, or `None` if its outcome is unknown.
    returns: Vec<Option<usize>>,
    /// For each operation, its index in the history.
    index: Vec<usize>,
    completed: usize,
}

impl Timeline {
    /// # Panics
    /// If an operation returns before its call.
    pub(super) fn new<I, O>(ops: &[Operation<I, O>]) -> Timeline {
        let mut index: Vec<usize> = (0..ops.len()).collect();
        index.sort_by_key(|&i| (ops[i].output.is_none(), ops[i].invoke));
        let completed = ops.iter().filter(|op| op.output.is_some()).count();

        // The second field makes calls precede returns at an equal time.
        let mut by_time = Vec::with_capacity(ops.len() + completed);
        for (id, &i) in index.iter().enumerate() {
            let op = &ops[i];
            by_time.push((op.invoke, 0u8, TimelineEvent::Call(OpId(id))));
            if op.output.is_some() {
                assert!(
                    op.invoke <= op.ret,
                    "operation {i} of client {} returns at {}, before its call at {}: \
                     the clock of the recording is not monotonic",
                    op.client,
                    op.ret,
                    op.invoke,
                );
                by_time.push((op.ret, 1u8, TimelineEvent::Return(OpId(id))));
            }
        }
        by_time.sort_by_key(|&(time, kind, _)| (time, kind));

        let events: Vec<TimelineEvent> = by_time.into_iter().map(|(_, _, event)| event).collect();
        let mut returns = vec![None; ops.len()];
        for (node, event) in events.iter().enumerate() {
            if let TimelineEvent::Return(id) = event {
                returns[id.0] = Some(node);
            }
        }
        let len = events.len() + 1;
        let next = (0..len).map(|node| (node + 1) % len).collect();
        let prev = (0..len).map(|node| (node + len - 1) % len).collect();
        Timeline { events, next, prev, returns, index, completed }
    }

    /// Returns the number of operations with a known outcome.
    pub(super) fn completed(&self) -> usize {
        self.completed
    }

    /// Whether the outcome of `id` is known.
    pub(super) fn is_completed(&self, id: OpId) -> bool {
        id.0 < self.completed
    }

    /// Returns the index of `id` in the history.
    pub(super) fn index(&self, id: OpId) -> usize {
        self.index[id.0]
    }

    /// The indices in the history, in the order of [`OpId`].
    pub(super) fn indices(&self) -> &[usize] {
        &self.index
    }

    pub(super) fn first(&self) -> TimelineNode {
        TimelineNode(self.next[self.sentinel()])
    }

    pub(super) fn after(&self, node: TimelineNode) -> TimelineNode {
        TimelineNode(self.next[node.0])
    }

    /// Returns the event at `node`, or `None` past the end of the list.
    pub(super) fn event(&self, node: TimelineNode) -> Option<TimelineEvent> {
        self.events.get(node.0).copied()
    }

    /// Unlinks the call (at `node`) and the return of operation `id`.
    pub(super) fn lift(&mut self, node: TimelineNode, id: OpId) {
        self.unlink(node.0);
        if let Some(ret) = self.returns[id.0] {
            self.unlink(ret);
        }
    }

    /// Undoes the latest [`Timeline::lift`] that is not yet undone.
    pub(super) fn put_back(&mut self, node: TimelineNode, id: OpId) {
        if let Some(ret) = self.returns[id.0] {
            self.relink(ret);
        }
        self.relink(node.0);
    }

    fn sentinel(&self) -> usize {
        self.events.len()
    }

    fn unlink(&mut self, node: usize) {
        let (prev, next) = (self.prev[node], self.next[node]);
        self.next[prev] = next;
        self.prev[next] = prev;
    }

    fn relink(&mut self, node: usize) {
        let (prev, next) = (self.prev[node], self.next[node]);
        self.next[prev] = node;
        self.prev[next] = node;
    }
}
