//! Backtracking search for a linearization.
//!
//! To *place* an operation is to append it to the order being built. At each node of the search,
//! the candidates are the *minimal* operations: those whose call precedes the first return in the
//! [`Timeline`], so that no other operation has to come first. A candidate that the model accepts
//! is placed and removed from the timeline. If a node has no candidates left, the search backtracks
//! and restores the last placed operation.
//!
//! An operation is *known* if its outcome was recorded, and *unknown* otherwise. Unknown operations
//! make the search expensive, because each may be placed anywhere or not at all. They are therefore
//! tried last, and most pruning rules concern them. Each rule preserves the result:
//! - A node is pruned if an earlier node had the same state, the same known operations and a subset
//!   of its unknown ones, because any completion of this node also completes that one. (Proof: the
//!   search tries all candidates of each visited node. Suppose that it fails although a valid order
//!   exists, and take the visited node that needs the fewest further operations to complete one.
//!   Its successor in that order is either visited, or pruned in favour of a visited node with the
//!   same completion. Either way a visited node needs one operation fewer, a contradiction.)
//! - Among unknown operations with equal input, only the earliest is a candidate. If a later one is
//!   minimal, so is the earliest, and the two are interchangeable.
//! - An unknown operation is not placed if it leaves the state unchanged, and is not followed by a
//!   write that overwrites its effect. In both cases the order is equally valid without it.
//! - A minimal, accepted observer (a read-only operation) is placed without trying alternatives.
//!   In any valid order it can move to the front: nothing has to precede it, and moving it changes
//!   no state.

use std::cmp::Reverse;
use std::collections::HashMap;

use super::seen::{Placed, SeenNodes};
use super::timeline::{OpId, Timeline, TimelineEvent, TimelineNode};
use super::{Model, OperationOf};

/// How a search ended.
pub(super) enum SearchOutcome {
    /// Every operation with a known outcome was placed.
    Ordered,
    /// No valid order exists. The fields are indices into the history.
    NoOrder {
        /// The order that gets furthest in time before it is blocked. Ties go to the order with the
        /// most known operations, then the fewest unknown ones.
        prefix: Vec<usize>,
        /// The operation whose return blocks it.
        stuck: usize,
    },
    /// The budget ran out.
    OutOfBudget {
        /// The model steps spent.
        steps: u64,
    },
}

/// Looks for an order of `ops` within `budget` model steps.
pub(super) fn search<M: Model>(model: &M, ops: &[OperationOf<M>], budget: u64) -> SearchOutcome {
    let mut search = OrderSearch::new(model, ops);
    while search.open > 0 {
        match search.advance(budget) {
            SearchProgress::Continue => {}
            SearchProgress::Exhausted => return search.failure(),
            SearchProgress::OutOfBudget => {
                return SearchOutcome::OutOfBudget { steps: search.steps };
            }
        }
    }
    SearchOutcome::Ordered
}

enum SearchProgress {
    Continue,
    Exhausted,
    OutOfBudget,
}

/// The class of candidates being tried at a node, in the order of the passes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CandidatePass {
    Observers,
    Known,
    Unknown,
}

/// One placed operation, and how to undo it.
struct Frame<S> {
    node: TimelineNode,
    id: OpId,
    before: S,
    pass: CandidatePass,
}

/// The order that got furthest, and the operation that blocked it.
struct Blocked {
    by: OpId,
    /// The return event of `by`.
    at: TimelineNode,
    /// Number of known operations that `order` lacks.
    open: usize,
    order: Vec<OpId>,
}

struct OrderSearch<'a, M: Model> {
    model: &'a M,
    ops: &'a [OperationOf<M>],
    timeline: Timeline,
    /// For each operation, the pass in which it is a candidate.
    passes: Vec<CandidatePass>,
    /// For each unknown operation, the previous unknown operation with equal input.
    equal_predecessors: Vec<Option<OpId>>,
    placed: Placed,
    seen: SeenNodes<M::State>,
    stack: Vec<Frame<M::State>>,
    state: M::State,
    cursor: TimelineNode,
    pass: CandidatePass,
    /// Operations with a known outcome that are not placed.
    open: usize,
    steps: u64,
    best: Option<Blocked>,
}

impl<'a, M: Model> OrderSearch<'a, M> {
    fn new(model: &'a M, ops: &'a [OperationOf<M>]) -> Self {
        let timeline = Timeline::new(ops);
        let pass = |&i: &usize| match &ops[i].output {
            None => CandidatePass::Unknown,
            Some(output) if model.is_read_only(&ops[i].input, output) => CandidatePass::Observers,
            Some(_) => CandidatePass::Known,
        };
        let mut latest = HashMap::new();
        let equal_predecessor = |(id, &i): (usize, &usize)| match &ops[i].output {
            None => latest.insert(&ops[i].input, OpId(id)),
            Some(_) => None,
        };
        OrderSearch {
            model,
            ops,
            passes: timeline.indices().iter().map(pass).collect(),
            equal_predecessors: timeline
                .indices()
                .iter()
                .enumerate()
                .map(equal_predecessor)
                .collect(),
            placed: Placed::new(timeline.completed(), ops.len()),
            seen: SeenNodes::default(),
            stack: Vec::new(),
            state: model.initial(),
            cursor: timeline.first(),
            pass: CandidatePass::Observers,
            open: timeline.completed(),
            steps: 0,
            best: None,
            timeline,
        }
    }

    /// Processes one timeline event.
    fn advance(&mut self, budget: u64) -> SearchProgress {
        let event = self.timeline.event(self.cursor);
        match (event.expect("the timeline lacks the return of an unplaced operation"), self.pass) {
            (TimelineEvent::Call(id), pass) => {
                let node = self.cursor;
                self.cursor = self.timeline.after(node);
                let awaits_predecessor = self.equal_predecessors[id.0]
                    .is_some_and(|earlier| !self.placed.contains(earlier));
                if self.passes[id.0] != pass || awaits_predecessor {
                    return SearchProgress::Continue;
                }
                if self.steps >= budget {
                    return SearchProgress::OutOfBudget;
                }
                self.try_place(node, id)
            }
            (TimelineEvent::Return(_), CandidatePass::Observers) => {
                self.rewind(CandidatePass::Known)
            }
            (TimelineEvent::Return(_), CandidatePass::Known) => self.rewind(CandidatePass::Unknown),
            (TimelineEvent::Return(id), CandidatePass::Unknown) => {
                self.record_blocked(id);
                self.backtrack()
            }
        }
    }

    /// Goes back to the first event, to look for candidates of `pass`.
    fn rewind(&mut self, pass: CandidatePass) -> SearchProgress {
        self.pass = pass;
        self.cursor = self.timeline.first();
        SearchProgress::Continue
    }

    /// Places operation `id`, whose call is at `node`, unless it is rejected or pruned.
    fn try_place(&mut self, node: TimelineNode, id: OpId) -> SearchProgress {
        self.steps += 1;
        let op = &self.ops[self.timeline.index(id)];
        let Some(after) = self.model.step(&self.state, &op.input, op.output.as_ref()) else {
            return SearchProgress::Continue;
        };
        match self.pass {
            CandidatePass::Observers => assert!(
                after == self.state,
                "the model reports {:?} as read-only, but it changed the state",
                op.input,
            ),
            CandidatePass::Unknown if after == self.state => return SearchProgress::Continue,
            CandidatePass::Known | CandidatePass::Unknown => {}
        }

        if self.pass != CandidatePass::Observers && self.overwrites_unknown(id, &after) {
            return SearchProgress::Continue;
        }

        self.placed.insert(id);
        if !self.seen.insert(&self.placed, &after) {
            self.placed.remove(id);
            // An observer has no alternatives, so if its successor is pruned, this node fails too.
            return match self.pass {
                CandidatePass::Observers => self.backtrack(),
                CandidatePass::Known | CandidatePass::Unknown => SearchProgress::Continue,
            };
        }
        self.timeline.lift(node, id);
        if self.timeline.is_completed(id) {
            self.open -= 1;
        }
        let before = std::mem::replace(&mut self.state, after);
        self.stack.push(Frame { node, id, before, pass: self.pass });
        self.rewind(CandidatePass::Observers)
    }

    /// Returns whether `id` overwrites the effect of the last placed operation, provided that the
    /// latter is unknown. That is the case if `id` would produce the state `after` even without the
    /// unknown operation.
    fn overwrites_unknown(&mut self, id: OpId, after: &M::State) -> bool {
        let Some(frame) = self.stack.last().filter(|frame| frame.pass == CandidatePass::Unknown)
        else {
            return false;
        };
        self.steps += 1;
        let op = &self.ops[self.timeline.index(id)];
        let without = self.model.step(&frame.before, &op.input, op.output.as_ref());
        without.is_some_and(|without| without == *after)
    }

    /// Records the current order if it is the furthest so far. Timeline nodes are numbered in time
    /// order.
    fn record_blocked(&mut self, by: OpId) {
        let (at, open) = (self.cursor, self.open);
        let placed = self.stack.len();
        let further = |best: &Blocked| {
            (at, Reverse(open), Reverse(placed))
                > (best.at, Reverse(best.open), Reverse(best.order.len()))
        };
        if self.best.as_ref().is_none_or(further) {
            let order = self.stack.iter().map(|frame| frame.id).collect();
            self.best = Some(Blocked { by, at, open, order });
        }
    }

    /// Undoes placements up to the latest one that has alternatives.
    fn backtrack(&mut self) -> SearchProgress {
        while let Some(frame) = self.stack.pop() {
            self.timeline.put_back(frame.node, frame.id);
            self.placed.remove(frame.id);
            if self.timeline.is_completed(frame.id) {
                self.open += 1;
            }
            self.state = frame.before;
            match frame.pass {
                CandidatePass::Observers => {}
                CandidatePass::Known | CandidatePass::Unknown => {
                    self.pass = frame.pass;
                    self.cursor = self.timeline.after(frame.node);
                    return SearchProgress::Continue;
                }
            }
        }
        SearchProgress::Exhausted
    }

    fn failure(self) -> SearchOutcome {
        let best = self.best.expect("the search failed without recording a blocking operation");
        SearchOutcome::NoOrder {
            prefix: best.order.into_iter().map(|id| self.timeline.index(id)).collect(),
            stuck: self.timeline.index(best.by),
        }
    }
}
