//! The two kinds of keys that `kv` reads and writes, and the `--txn` flag that selects one.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use quorate_client::Client;
use quorate_etcd::core::layout;
use quorate_proto::KeyRange;
use quorate_wire::keys::KeyKind;

use super::other_kinds::HINT_TIMEOUT;

const ETCD_WARNING: &str = "warning: a direct write under __etcd/ stops etcd's API until \
    `quorate etcd reset`, which deletes values that are not in the gateways' format";

/// Whether the shell adds `--txn` to every command. The advice of all commands depends on that.
static IS_TXN_IMPLIED: AtomicBool = AtomicBool::new(false);

/// Raw and transactional keys are separate data: a key can exist as both, with different values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum KvKind {
    /// Keys of the raw API.
    Raw,
    /// Keys of the transactional API.
    #[value(name = "txn")]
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
    /// Returns the kind of a command without `--txn`. Only the shell changes it.
    pub(super) fn implied() -> Self {
        KindArgs { txn: IS_TXN_IMPLIED.load(Ordering::Relaxed) }.kind()
    }

    /// Makes this the [implied](Self::implied) kind.
    pub(super) fn imply(self) {
        IS_TXN_IMPLIED.store(self == Self::Transactional, Ordering::Relaxed);
    }

    /// Says how to select this kind instead of the other.
    pub(super) fn advice(self) -> &'static str {
        match (self, Self::implied()) {
            (Self::Transactional, _) => "add --txn",
            (Self::Raw, Self::Raw) => "omit --txn",
            (Self::Raw, Self::Transactional) => "enter `use raw` outside a transaction",
        }
    }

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

    /// Returns the other kind if `key` exists as that. Ignores errors, which must not change the
    /// result of the command that missed the key.
    pub(super) async fn other_with(self, client: &Client, key: Bytes) -> Option<Self> {
        let client = client.with_deadline(HINT_TIMEOUT);
        let exists = match self {
            // This read waits for no lock. It also requests no timestamp: placement starts MVCC
            // garbage collection once it has issued one, which would needlessly wake the regions of
            // a cluster that has only raw keys.
            Self::Raw => !client.key_versions(key, 1).await.ok()?.is_empty(),
            Self::Transactional => client.get(key).await.ok()?.is_some(),
        };
        exists.then(|| self.other())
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
