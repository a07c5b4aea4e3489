//! Saves the revisions of etcd's keys, which follow from commit timestamps that a restore replaces.

use std::collections::BTreeMap;

use quorate_client::bulk::BulkRecord;
use quorate_client::{Client, KeyRange, PageOptions, Timestamp};
use quorate_etcd::core::{epoch::Stamper, layout};

use crate::error::BackupResult;

/// The revisions at the time of a full backup.
pub(crate) struct EtcdRevisions<'a> {
    client: &'a Client,
    at: Timestamp,
    /// Read once the backup reaches etcd's keys.
    stamper: Option<Stamper>,
}

impl<'a> EtcdRevisions<'a> {
    pub(crate) fn new(client: &'a Client, at: Timestamp) -> Self {
        Self { client, at, stamper: None }
    }

    /// Adds the revisions to etcd's records in a page of transactional keys.
    pub(crate) async fn stamp(&mut self, page: &mut [BulkRecord]) -> BackupResult {
        let stamper = match &self.stamper {
            Some(stamper) => stamper,
            None if page.iter().all(|record| layout::parse(&record.key).is_none()) => return Ok(()),
            None => self.stamper.insert(Stamper::at(self.client, self.at).await?),
        };
        let mut records = Vec::from_iter(page.iter_mut().filter(|it| stamper.concerns(&it.key)));
        let bounds = records.first().zip(records.last());
        let mut rest =
            bounds.map(|(first, last)| KeyRange::inclusive(first.key.clone(), &last.key));
        let (snapshot, mut commits) = (self.client.snapshot(self.at), BTreeMap::new());
        while let Some(range) = rest {
            let keys_only = PageOptions { value_prefix: Some(0), ..PageOptions::default() };
            let keys = snapshot.scan_versioned(range, keys_only).await?;
            commits.extend(keys.rows.into_iter().map(|(key, row)| (key, row.commit_ts)));
            rest = keys.rest;
        }
        for BulkRecord { key, value, .. } in &mut records {
            if let Some(commit_ts) = commits.get(key) {
                *value = stamper.stamp(key, std::mem::take(value), *commit_ts);
            }
        }
        Ok(())
    }
}
