//! The two route caches, for raw and for transactional keys.
//!
//! Raw keys are routed unchanged. Transactional keys are routed in their memcomparable encoding,
//! and placement and stores round the region boundaries that they report to transactional clients
//! up to valid encodings ([`memcomparable`]). A shared cache would therefore sometimes route a key
//! to the wrong side of a boundary.

use bytes::Bytes;
use parking_lot::RwLock;
use quorate_proto::{Region, StoreId, memcomparable};

use crate::router::Router;

/// The key encoding of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyMode {
    /// Keys are routed unchanged.
    Raw,
    /// Keys are plain in requests and memcomparable in region lookups.
    Transactional,
}

impl KeyMode {
    /// Encodes a key for region lookup.
    pub(crate) fn routing_key(self, key: &Bytes) -> Bytes {
        match self {
            Self::Raw => key.clone(),
            Self::Transactional => memcomparable::encode(key).into(),
        }
    }

    /// Decodes a region boundary to a plain key. A boundary that is not a valid encoding is
    /// returned unchanged.
    pub(crate) fn plain_key(self, routing_key: &Bytes) -> Bytes {
        match self {
            Self::Raw => routing_key.clone(),
            Self::Transactional => {
                memcomparable::decode(routing_key).map_or_else(|_| routing_key.clone(), Bytes::from)
            }
        }
    }

    /// In transactional mode, rounds a region's boundaries up to valid memcomparable encodings.
    /// Returns `None` if no key of this mode lies in the region.
    pub(crate) fn round_region(self, region: Region) -> Option<Region> {
        match self {
            Self::Raw => Some(region),
            Self::Transactional => {
                let range = memcomparable::round(&region.range)?;
                Some(Region { range, ..region })
            }
        }
    }

    /// Returns the key with which to look up `region` in placement.
    pub(crate) fn start(self, region: &Region) -> Bytes {
        match self {
            Self::Transactional if region.range.start.is_empty() => self.routing_key(&Bytes::new()),
            Self::Transactional | Self::Raw => region.range.start.clone(),
        }
    }
}

/// One route cache per key mode.
#[derive(Default)]
pub(crate) struct Routers {
    raw: RwLock<Router>,
    transactional: RwLock<Router>,
}

impl Routers {
    pub(crate) fn for_mode(&self, mode: KeyMode) -> &RwLock<Router> {
        match mode {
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
