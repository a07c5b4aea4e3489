//! A reader that fails instead of blocking.

use bytes::Bytes;

use super::{Cf, Direction, EngineError, Reader, Visit};

/// Makes every read non-blocking, so that code that takes a [`Reader`] can run on a
/// latency-sensitive thread. A read fails with [`EngineError::Incomplete`] if it needs disk IO or
/// would skip too many tombstones, and with [`EngineError::TooLarge`] if it would copy too much.
#[derive(Clone, Copy)]
pub struct NonBlocking<'a>(pub &'a dyn Reader);

impl Reader for NonBlocking<'_> {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.0.get_nonblocking(cf, key)
    }

    fn multi_get(&self, cf: Cf, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        self.0.multi_get_nonblocking(cf, keys)
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        self.0.scan_nonblocking(cf, start, end, direction, visit)
    }

    fn skipped_tombstones(&self) -> u64 {
        self.0.skipped_tombstones()
    }
}
