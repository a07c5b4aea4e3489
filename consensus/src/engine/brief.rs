//! A reader that gives up rather than wait.

use bytes::Bytes;

use super::{Cf, Direction, EngineError, Reader, Visit};

/// Reads briefly whatever is asked for, so that code that takes a [`Reader`] can run in a thread that
/// others wait for. It then fails with [`EngineError::Incomplete`] where the disk would have to be
/// asked, or where much that is deleted is in the way.
#[derive(Clone, Copy)]
pub struct Brief<'a>(pub &'a dyn Reader);

impl Reader for Brief<'_> {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.0.get_briefly(cf, key)
    }

    fn multi_get(&self, cf: Cf, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        self.0.multi_get_briefly(cf, keys)
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        self.0.scan_briefly(cf, start, end, direction, visit)
    }
}
