//! The two kinds of keys that `kv` reads and writes, and the flags that name one.

use std::fmt;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_client::Client;
use quorate_proto::keys::KeyKind;

use super::other_kinds::HINT_TIMEOUT;

/// The kind that the shell names for every command. The advice of all commands depends on that.
static SHELL_KIND: Mutex<Option<KvKind>> = Mutex::new(None);

/// Raw and transactional keys are separate data: a key can exist as both, with different values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum KvKind {
    /// Keys of the raw API.
    Raw,
    /// Keys of the transactional API.
    #[value(name = "txn")]
    Transactional,
}

/// The flags `--txn` and `--raw-keys`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct KindArgs {
    /// Use transactional keys instead of raw keys
    #[arg(long)]
    txn: bool,
    /// Use raw keys (the default), even where there are only transactional keys
    #[arg(long, conflicts_with = "txn")]
    raw_keys: bool,
}

impl KindArgs {
    /// Returns the selected kind.
    pub fn kind(self) -> KvKind {
        if self.txn { KvKind::Transactional } else { KvKind::Raw }
    }

    /// Returns the kind that a flag or the shell names, if any.
    pub(crate) fn named(self) -> Option<KvKind> {
        if self.txn || self.raw_keys { Some(self.kind()) } else { *SHELL_KIND.lock() }
    }

    /// Returns true if raw keys are named, so that the command looks for no others.
    pub(crate) fn names_raw(self) -> bool {
        self.named() == Some(KvKind::Raw)
    }
}

impl KvKind {
    /// Returns the kind of a command without `--txn`. Only the shell changes it.
    pub(super) fn implied() -> Self {
        SHELL_KIND.lock().unwrap_or(Self::Raw)
    }

    /// Names the [implied](Self::implied) kind, or none.
    pub(super) fn imply(kind: Option<Self>) {
        *SHELL_KIND.lock() = kind;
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
