//! Finds the damaged chunks of a backup and the damaged segments of a change log.
//!
//! A listing can only spare the reading of a chunk. A chunk is reported only after a failed read.

use std::collections::BTreeMap;

use futures::{StreamExt as _, stream};

use crate::change_log::read_segment;
use crate::error::BackupResult;
use crate::manifest::{BackupManifest, ChunkEntry};
use crate::max_transfers;
use crate::protocol::SharedFiles as _;
use crate::repository::{FileState, Repository};
use crate::segment::SegmentName;

/// What a chunk must show to count as intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// The right size.
    Size,
    /// In a directory, the right contents. In a bucket, the right size, and the ETag in its manifest
    /// if there is one.
    Checksum,
    /// The right contents.
    Contents,
}

/// A chunk that cannot be restored.
pub(crate) struct DamagedChunk {
    /// The position in the manifest.
    pub(crate) index: usize,
    pub(crate) problem: String,
}

/// Checks the chunks of backups. Reads a chunk that they share only once.
pub(crate) struct ChunkChecker<'a> {
    repository: &'a Repository,
    listing: Option<BTreeMap<String, FileState>>,
    /// The problem, if any, of each chunk that has been read.
    read: BTreeMap<String, Option<String>>,
}

impl<'a> ChunkChecker<'a> {
    pub(crate) fn new(repository: &'a Repository) -> Self {
        Self { repository, listing: None, read: BTreeMap::new() }
    }

    /// Returns the damaged chunks of a backup, in the order of its manifest.
    pub(crate) async fn check(
        &mut self,
        manifest: &BackupManifest,
        evidence: Evidence,
    ) -> BackupResult<Vec<DamagedChunk>> {
        let repository = self.repository;
        let uses_listing = match evidence {
            Evidence::Size => true,
            Evidence::Checksum => repository.local_dir().is_none(),
            Evidence::Contents => false,
        };
        if uses_listing && self.listing.is_none() {
            self.listing = Some(repository.chunk_states().await?);
        }
        let needs_read = |entry: &&ChunkEntry| {
            let is_listed = uses_listing && self.matches_listing(entry, evidence);
            !is_listed && !self.read.contains_key(&entry.path())
        };
        let unread = Vec::from_iter(manifest.chunks.iter().filter(needs_read));
        let total = unread.iter().map(|entry| entry.bytes).sum();
        let mut progress = repository.observer.progress("verify", Some(total));
        let reads = stream::iter(unread)
            .map(|entry| async move { (entry, repository.try_read_chunk(entry).await) });
        let mut reads = reads.buffer_unordered(max_transfers());
        let mut position = 0;
        while let Some((entry, read)) = reads.next().await {
            self.read.insert(entry.path(), read?.err().map(|failure| failure.message));
            position += entry.bytes;
            progress.advance(entry.keys, position);
        }
        let damaged = manifest.chunks.iter().enumerate().filter_map(|(index, entry)| {
            Some(DamagedChunk { index, problem: self.read.get(&entry.path())?.clone()? })
        });
        Ok(damaged.collect())
    }

    /// Returns the problem of the first damaged chunk of a backup, if there is one.
    pub(crate) async fn first_problem(
        &mut self,
        manifest: &BackupManifest,
        evidence: Evidence,
    ) -> BackupResult<Option<String>> {
        Ok(self.check(manifest, evidence).await?.into_iter().next().map(|chunk| chunk.problem))
    }

    fn matches_listing(&self, entry: &ChunkEntry, evidence: Evidence) -> bool {
        let path = self.repository.chunk_path(entry);
        self.listing.as_ref().and_then(|listing| listing.get(&path)).is_some_and(|file| {
            file.size == self.repository.chunk_size(entry)
                && (evidence == Evidence::Size || entry.etag.is_none() || entry.etag == file.etag)
        })
    }
}

/// Reads the segments, and returns those that cannot be replayed, each with its problem.
pub(crate) async fn damaged_segments(
    repository: &Repository,
    names: &[SegmentName],
) -> BackupResult<Vec<(SegmentName, String)>> {
    let reads = names
        .iter()
        .map(|name| async move { (*name, read_segment(repository, name).await.map(Result::err)) });
    let mut reads = stream::iter(reads).buffered(max_transfers());
    let mut damaged = Vec::new();
    while let Some((name, failure)) = reads.next().await {
        damaged.extend(failure?.map(|failure| (name, failure.message)));
    }
    Ok(damaged)
}
