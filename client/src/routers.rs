//! Two maps of one key space.
//!
//! Raw requests name keys as they are. Transactional keys lie in the regions in their memcomparable
//! form, and placement and stores round the borders in what they tell transactional clients
//! ([`memcomparable`]). So each kind has a cache of its own; that of the other would send it to the wrong
//! side of a border now and then.

use bytes::Bytes;
use parking_lot::RwLock;
use quorate_proto::{Region, StoreId, memcomparable};

use crate::router::Router;

/// Which keys a request is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyMode {
    /// As they are.
    Raw,
    /// Plain in requests, memcomparable where regions are looked up.
    Transactional,
}

impl KeyMode {
    /// Where a key lies in the key space.
    pub(crate) fn place(self, key: &Bytes) -> Bytes {
        match self {
            Self::Raw => key.clone(),
            Self::Transactional => memcomparable::encode(key).into(),
        }
    }

    /// The key at a place; a border that is none as it is.
    pub(crate) fn plain(self, place: &Bytes) -> Bytes {
        match self {
            Self::Raw => place.clone(),
            Self::Transactional => {
                memcomparable::decode(place).map_or_else(|_| place.clone(), Bytes::from)
            }
        }
    }

    /// A region as these keys see it; none where none of them lies in it.
    pub(crate) fn seen(self, region: Region) -> Option<Region> {
        match self {
            Self::Raw => Some(region),
            Self::Transactional => {
                let range = memcomparable::round(&region.range)?;
                Some(Region { range, ..region })
            }
        }
    }

    /// The start of a region as placement is asked for it.
    pub(crate) fn start(self, region: &Region) -> Bytes {
        match self {
            Self::Transactional if region.range.start.is_empty() => self.place(&Bytes::new()),
            Self::Transactional | Self::Raw => region.range.start.clone(),
        }
    }
}

/// The caches.
#[derive(Default)]
pub(crate) struct Routers {
    raw: RwLock<Router>,
    transactional: RwLock<Router>,
}

impl Routers {
    pub(crate) fn of(&self, keys: KeyMode) -> &RwLock<Router> {
        match keys {
            KeyMode::Raw => &self.raw,
            KeyMode::Transactional => &self.transactional,
        }
    }

    /// See [`Router::store_up`].
    pub(crate) fn store_up(&self, store: StoreId) {
        self.raw.write().store_up(store);
        self.transactional.write().store_up(store);
    }

    /// See [`Router::store_down`].
    pub(crate) fn store_down(&self, store: StoreId) {
        self.raw.write().store_down(store);
        self.transactional.write().store_down(store);
    }
}
