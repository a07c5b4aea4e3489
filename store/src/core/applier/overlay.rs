//! Raw keys as they will be once the batch at hand is written.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_consensus::engine::{Cf, EngineError, Op, Reader, WriteBatch};

/// An index over a batch that only grows. It is brought up to date by whoever reads: plain writes pay nothing.
#[derive(Default)]
pub(super) struct Overlay {
    indexed: usize,
    /// Where in the batch each key is changed last.
    keys: BTreeMap<Bytes, usize>,
    /// Where in the batch ranges are deleted.
    ranges: Vec<usize>,
    /// What the engine said last: the answers to all who contend for one key share its value.
    read: Option<(Bytes, Option<Bytes>)>,
}

impl Overlay {
    /// The stored value of a raw key.
    pub(super) fn get(
        &mut self,
        batch: &WriteBatch,
        engine: &dyn Reader,
        key: &Bytes,
    ) -> Result<Option<Bytes>, EngineError> {
        let ops = batch.ops();
        for (at, op) in ops.iter().enumerate().skip(self.indexed) {
            match op {
                Op::Put { cf: Cf::Data, key, .. } | Op::Delete { cf: Cf::Data, key } => {
                    self.keys.insert(key.clone(), at);
                }
                Op::DeleteRange { cf: Cf::Data, .. } => self.ranges.push(at),
                Op::Put { .. } | Op::Delete { .. } | Op::DeleteRange { .. } => {}
            }
        }
        self.indexed = ops.len();
        let deletes = |at: &&usize| matches!(&ops[**at], Op::DeleteRange { start, end, .. } if start <= key && key < end);
        let last = self.keys.get(key).max(self.ranges.iter().rfind(deletes));
        match last.map(|at| &ops[*at]) {
            Some(Op::Put { value, .. }) => Ok(Some(value.clone())),
            Some(Op::Delete { .. } | Op::DeleteRange { .. }) => Ok(None),
            None => match &self.read {
                Some((known, value)) if known == key => Ok(value.clone()),
                Some(_) | None => {
                    Ok(self.read.insert((key.clone(), engine.get(Cf::Data, key)?)).1.clone())
                }
            },
        }
    }
}
