//! Decides from the gateways' records which of them run, are absent, or are to be forgotten.
//!
//! A record has the cluster's id, placement's time and a payload. That is the gateway's URL, or in
//! the record of its node the id of the store, if it is part of a node.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use quorate_proto::StoreId;

use crate::core::layout::{self, StoredKey};

/// The age of its record at which a gateway is absent.
pub(super) const ABSENT_MS: u64 = 30_000;
/// The age at which a record is no longer listed, and is deleted.
const FORGOTTEN_MS: u64 = 24 * 3_600_000;

/// A listed gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The URL for clients.
    pub url: String,
    /// Whether it has renewed its record recently, and has not stopped since.
    pub is_running: bool,
    /// The store of its node, if it is part of one.
    pub store: Option<StoreId>,
}

/// What the records say at one time.
#[derive(Debug, Default)]
pub(super) struct Roster {
    pub(super) members: BTreeMap<u64, Member>,
    /// The records to delete.
    pub(super) outdated: Vec<(Bytes, Bytes)>,
}

impl Roster {
    /// Reads `records`. Those of another cluster come from its backup.
    pub(super) fn new(records: &BTreeMap<Bytes, Bytes>, cluster_id: u64, now_ms: u64) -> Self {
        let mut roster = Self::default();
        for (key, record) in records {
            let Some(kind) = layout::parse(key) else { continue };
            let decoded = decode(record, cluster_id);
            let Some((written_ms, url)) = decoded.filter(|it| now_ms.abs_diff(it.0) < FORGOTTEN_MS)
            else {
                roster.outdated.push((key.clone(), record.clone()));
                continue;
            };
            let StoredKey::Member(id) = kind else { continue };
            // An older record of a node belongs to an earlier gateway at this address.
            let node = records.get(&layout::member_store_key(id));
            let node = node.and_then(|it| decode(it, cluster_id)).filter(|it| it.0 == written_ms);
            let member = Member {
                url: String::from_utf8_lossy(url).into_owned(),
                is_running: now_ms.abs_diff(written_ms) < ABSENT_MS,
                store: node.and_then(|(_, mut store)| store.try_get_u64().ok()).map(StoreId),
            };
            roster.members.insert(id, member);
        }
        roster
    }
}

pub(super) fn encode(cluster_id: u64, now_ms: u64, payload: &[u8]) -> Bytes {
    [&cluster_id.to_be_bytes(), &now_ms.to_be_bytes(), payload].concat().into()
}

fn decode(mut record: &[u8], cluster_id: u64) -> Option<(u64, &[u8])> {
    let (cluster, written_ms) = (record.try_get_u64().ok()?, record.try_get_u64().ok()?);
    (cluster == cluster_id).then_some((written_ms, record))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_is_listed_for_a_day_and_only_in_its_cluster() {
        let records = BTreeMap::from([(layout::member_key(1), encode(7, 100, b"http://a:1"))]);
        let read = |cluster_id, age_ms: u64| {
            let Roster { members, outdated } = Roster::new(&records, cluster_id, 100 + age_ms);
            assert_eq!(members.len() + outdated.len(), 1);
            members.get(&1).map(|member| member.is_running)
        };
        let ages = [ABSENT_MS - 1, ABSENT_MS, FORGOTTEN_MS - 1, FORGOTTEN_MS];
        assert_eq!(ages.map(|age| read(7, age)), [Some(true), Some(false), Some(false), None]);
        assert_eq!(read(8, 0), None);
    }

    #[test]
    fn a_gateway_does_not_inherit_the_node_of_its_predecessor() {
        let store_at = |written_ms| {
            let records = BTreeMap::from([
                (layout::member_key(1), encode(7, written_ms, b"http://a:1")),
                (layout::member_store_key(1), encode(7, 100, &4_u64.to_be_bytes())),
            ]);
            Roster::new(&records, 7, 200).members[&1].store
        };
        assert_eq!([store_at(100), store_at(101)], [Some(StoreId(4)), None]);
    }
}
