//! The two kinds of keys that `kv` reads and writes, and the `--txn` flag that selects one.

use std::fmt;

use bytes::Bytes;
use quorate_client::Client;
use quorate_etcd::core::layout;
use quorate_proto::KeyRange;
use quorate_wire::keys::KeyKind;

use super::other_kinds::HINT_TIMEOUT;

const ETCD_WARNING: &str = "warning: a direct write under __etcd/ stops etcd's API until \
    `quorate etcd reset`, which deletes values that are not in the gateways' format";

/// Raw and transactional keys are separate data: a key can exist as both, with different values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KvKind {
    /// Keys of the raw API.
    Raw,
    /// Keys of the transactional API.
    Transactional,
}

/// The `--txn` flag.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct KindArgs {
    /// Use transactional keys instead of raw keys
    #[arg(long)]
    txn: bool,
}

impl KindArgs {
    /// Returns the selected kind.
    pub fn kind(self) -> KvKind {
        if self.txn { KvKind::Transactional } else { KvKind::Raw }
    }
}

impl KvKind {
    /// Returns the kind that is not this one.
    pub(crate) fn other(self) -> Self {
        match self {
            Self::Raw => Self::Transactional,
            Self::Transactional => Self::Raw,
        }
    }

    /// Returns a warning if only etcd's gateways may write `key`.
    pub(super) fn write_warning(self, key: &[u8]) -> Option<&'static str> {
        (self == Self::Transactional && key.starts_with(layout::PREFIX)).then_some(ETCD_WARNING)
    }

    /// Returns a warning if `range` includes keys that only etcd's gateways may write.
    pub(super) fn range_write_warning(self, range: &KeyRange) -> Option<&'static str> {
        (self == Self::Transactional && range.overlaps(&layout::all())).then_some(ETCD_WARNING)
    }

    /// Returns advice if `key` exists as the other kind. Ignores errors, which must not change the
    /// result of the read that missed the key.
    pub(super) async fn hint(self, client: &Client, key: Bytes) -> Option<&'static str> {
        let client = client.with_deadline(HINT_TIMEOUT);
        match self {
            // This read waits for no lock. It also requests no timestamp: placement starts MVCC
            // garbage collection once it has issued one, which would needlessly wake the regions of
            // a cluster that has only raw keys.
            Self::Raw => {
                let newest = client.key_versions(key, 1).await.ok()?.pop();
                newest.map(|_| "it exists as a transactional key: add --txn")
            }
            Self::Transactional => {
                client.get(key).await.ok()?.map(|_| "it exists as a raw key: omit --txn")
            }
        }
    }
}

impl From<KvKind> for KeyKind {
    fn from(kind: KvKind) -> Self {
        match kind {
            KvKind::Raw => Self::Raw,
            KvKind::Transactional => Self::Transactional,
        }
    }
}

impl fmt::Display for KvKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Raw => "raw",
            Self::Transactional => "transactional",
        })
    }
}
