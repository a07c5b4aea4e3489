//! Reads raw keys through the pending write batch (read-your-writes during apply).

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_engine::{Cf, EngineError, Op, Reader, WriteBatch};

/// An index over an append-only batch. Reads update it lazily, so plain writes pay nothing.
#[derive(Default)]
pub(super) struct Overlay {
    /// Number of leading operations of the batch that are indexed.
    indexed: usize,
    /// Position of each key's last change in the batch.
    keys: BTreeMap<Bytes, usize>,
    /// Positions of the range deletions in the batch.
    range_deletions: Vec<usize>,
    /// The last engine read, so that responses for a contended key share one copy of its value.
    last_read: Option<(Bytes, Option<Bytes>)>,
}

impl Overlay {
    /// Returns the stored value of a raw key as it will be once the batch is written.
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
                Op::DeleteRange { cf: Cf::Data, .. } => self.range_deletions.push(at),
                Op::Put { .. } | Op::Delete { .. } | Op::DeleteRange { .. } => {}
            }
        }
        self.indexed = ops.len();
        let deletes = |at: &&usize| matches!(&ops[**at], Op::DeleteRange { start, end, .. } if start <= key && key < end);
        let last = self.keys.get(key).max(self.range_deletions.iter().rfind(deletes));
        match last.map(|at| &ops[*at]) {
            Some(Op::Put { value, .. }) => Ok(Some(value.clone())),
            Some(Op::Delete { .. } | Op::DeleteRange { .. }) => Ok(None),
            None => match &self.last_read {
                Some((cached_key, value)) if cached_key == key => Ok(value.clone()),
                Some(_) | None => {
                    Ok(self.last_read.insert((key.clone(), engine.get(Cf::Data, key)?)).1.clone())
                }
            },
        }
    }
}
