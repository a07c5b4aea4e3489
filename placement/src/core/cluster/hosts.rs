//! Derives the hosts of the stores that have no `host` label from their addresses, so that two
//! stores on one machine do not get two voters of a region.
//!
//! A derived host is only a failure domain. It is never stored or shown, and no placement rule
//! matches it.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::StoreId;

use super::stores::{PersistedStoreState, StoreInfo};

/// The label that names a store's machine.
const HOST_LABEL: &str = "host";

/// The labels of each store whose host is derived, including that host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DerivedHosts(BTreeMap<StoreId, BTreeMap<String, String>>);

impl DerivedHosts {
    /// Derives the missing hosts. Derives none if all stores have the same host in their addresses.
    pub fn of<'a>(stores: impl Iterator<Item = &'a StoreInfo>) -> Self {
        let present =
            Vec::from_iter(stores.filter(|it| it.persisted_state != PersistedStoreState::Left));
        let mut labels_by_host: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
        for store in present.iter().filter(|store| !store.address.is_empty()) {
            labels_by_host.entry(host_of(&store.address)).or_default().extend(host_label(store));
        }
        if labels_by_host.len() < 2 {
            return Self::default();
        }
        let mut derived = BTreeMap::new();
        for store in present.into_iter().filter(|store| host_label(store).is_none()) {
            let host = host_of(&store.address);
            let host = match labels_by_host.get(&host) {
                // Another store has taken the address. If this one counted as co-located with all
                // others, its replicas would move before it has reported its new address.
                None => format!("unknown host of {}", store.id),
                // The labelled stores on the same machine say what it is called, unless they disagree.
                Some(labels) if labels.len() > 1 => continue,
                Some(labels) => labels.first().map_or(host, |label| (*label).to_owned()),
            };
            let mut labels = store.labels.clone();
            labels.insert(HOST_LABEL.to_owned(), host);
            derived.insert(store.id, labels);
        }
        Self(derived)
    }

    /// Returns the labels that give a store's failure domains.
    pub fn labels_of<'a>(&'a self, store: &'a StoreInfo) -> &'a BTreeMap<String, String> {
        self.0.get(&store.id).unwrap_or(&store.labels)
    }
}

/// Returns the host of `HOST:PORT`, in one spelling.
pub fn host_of(address: &str) -> String {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    if matches!(host.as_str(), "localhost" | "[::1]") { "127.0.0.1".to_owned() } else { host }
}

fn host_label(store: &StoreInfo) -> Option<&str> {
    store.labels.get(HOST_LABEL).map(String::as_str).filter(|host| !host.is_empty())
}
