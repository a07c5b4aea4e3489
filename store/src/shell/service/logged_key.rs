//! The key that identifies a request in the slow-request log.

use quorate_proto::key;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;

/// Maximum number of key bytes that are logged. Longer keys are truncated.
const MAX_BYTES: usize = 47;

/// A prefix of a request's first key. It is a copy, because a reference would keep the whole
/// network buffer in memory.
#[derive(Debug, Clone, Copy)]
pub(super) struct LoggedKey {
    bytes: [u8; MAX_BYTES],
    /// The length of the whole key, saturated.
    length: u8,
}

impl LoggedKey {
    pub(super) fn of(cmd: &RequestCmd) -> Self {
        let key = first_key(cmd).unwrap_or_default();
        let (mut bytes, kept) = ([0; MAX_BYTES], key.len().min(MAX_BYTES));
        bytes[..kept].copy_from_slice(&key[..kept]);
        Self { bytes, length: u8::try_from(key.len()).unwrap_or(u8::MAX) }
    }

    /// Returns the bytes that were kept.
    pub(super) fn prefix(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length).min(MAX_BYTES)]
    }

    pub(super) fn is_truncated(&self) -> bool {
        usize::from(self.length) > MAX_BYTES
    }

    /// Returns the key as a log field, or `None` if the request has no key.
    pub(super) fn text(&self) -> Option<String> {
        let text = log_field(self.prefix());
        (self.length > 0).then(|| if self.is_truncated() { text + "..." } else { text })
    }
}

/// Formats bytes in the CLI's notation for keys. Spaces are escaped too, because they separate the
/// fields of a log line.
pub(super) fn log_field(bytes: &[u8]) -> String {
    key::display(bytes).replace(' ', "\\x20")
}

fn first_key(cmd: &RequestCmd) -> Option<&[u8]> {
    let key: &[u8] = match cmd {
        RequestCmd::RawGet(req) => &req.key,
        RequestCmd::RawGetKeyTtl(req) => &req.key,
        RequestCmd::RawPut(req) => &req.key,
        RequestCmd::RawDelete(req) => &req.key,
        RequestCmd::RawCas(req) => &req.key,
        RequestCmd::Increment(req) | RequestCmd::ExpiringIncrement(req) => &req.key,
        RequestCmd::Get(req) => &req.key,
        RequestCmd::Cleanup(req) => &req.key,
        RequestCmd::RawBatchGet(req) => req.keys.first()?,
        RequestCmd::RawBatchDelete(req) => req.keys.first()?,
        RequestCmd::BatchGet(req) => req.keys.first()?,
        RequestCmd::Commit(req) => req.keys.first()?,
        RequestCmd::BatchRollback(req) => req.keys.first()?,
        RequestCmd::PessimisticRollback(req) => req.keys.first()?,
        RequestCmd::CheckSecondaryLocks(req) => req.keys.first()?,
        RequestCmd::ResolveLock(req) => req.keys.first()?,
        RequestCmd::RawScan(req) => &req.start_key,
        RequestCmd::RawDeleteRange(req) => &req.start_key,
        RequestCmd::Scan(req) => &req.start_key,
        RequestCmd::ScanLock(req) => &req.start_key,
        RequestCmd::DeleteRange(req) => &req.start_key,
        RequestCmd::RawBatchScan(req) => &req.ranges.first()?.start_key,
        RequestCmd::RawChecksum(req) => &req.ranges.first()?.start_key,
        RequestCmd::RawBatchPut(req) => &req.pairs.first()?.key,
        RequestCmd::Prewrite(req) if req.atomic.is_some() => &req.primary_lock,
        RequestCmd::Prewrite(req) => &req.mutations.first()?.key,
        RequestCmd::PessimisticLock(req) => &req.mutations.first()?.key,
        RequestCmd::TxnHeartBeat(req) => &req.primary_lock,
        RequestCmd::CheckTxnStatus(req) => &req.primary_key,
        RequestCmd::Once(req) => first_key(req.write.as_ref()?.cmd.as_ref()?)?,
        // The other commands have no key, are never logged, or are not supported.
        _ => return None,
    };
    Some(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::service::testing::get;

    #[test]
    fn keys_are_escaped_and_truncated() {
        let text = |key: &str| LoggedKey::of(&get(key.to_owned())).text();
        assert_eq!(text(""), None);
        assert_eq!(text("a b\n\x1b").as_deref(), Some(r"a\x20b\x0a\x1b"));
        assert_eq!(text(&"k".repeat(MAX_BYTES)), Some("k".repeat(MAX_BYTES)));
        assert_eq!(text(&"é".repeat(128)), Some("é".repeat(23) + r"\xc3..."));
    }
}
