//! Staged files: SST files written outside the database and ingested later.
//!
//! ```text
//! NAME.7.seg   a segment; its number is unique in the directory
//! NAME.open    the segment list of an unfinished staged file, as of its last checkpoint
//! NAME.done    the segment list of a finished staged file
//! ```
//!
//! RocksDB cannot append to an SST file that another process started. So a staged file is a
//! sequence of segments, each a complete, durable SST file of one column family. Every checkpoint
//! (a point from which writing can resume) closes a segment and records it in the list. If a
//! segment's first entries are incompressible, compression is disabled for it, because RocksDB
//! would otherwise try to compress every block.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use rocksdb::{Options, SstFileWriter};

use super::RocksShared;
use super::list::{
    self, SegmentList, StagedFamily, StagedSegment, done_path, open_path, segment_path,
};
use crate::durable::sync_dir;
use crate::{Cf, EngineError, Stage, StagedFile, commit_ts_of, writeback};

/// A staged file being written.
pub(super) struct RocksStage {
    // Destroyed before the options and the database: fields drop in this order.
    /// The segment being written.
    current: Option<OpenSegment>,
    /// The first entries of the next segment.
    sample: SegmentSample,
    shared: Arc<RocksShared>,
    name: String,
    /// The totals of everything written so far, and the segments that are complete.
    list: SegmentList,
}

/// A segment being written.
struct OpenSegment {
    writer: SstFileWriter<'static>,
    number: u64,
    file: File,
    /// Bytes added since writeback was last started.
    unwritten: u64,
    /// Bytes of the staged file before this segment.
    offset: u64,
}

/// Entries buffered until there are enough to decide whether to compress their segment.
#[derive(Default)]
struct SegmentSample {
    bytes: Vec<u8>,
    /// The lengths of each key and value.
    lengths: Vec<(usize, usize)>,
}

impl SegmentSample {
    /// Returns true if compression saves at least an eighth, RocksDB's threshold for a block.
    fn is_compressible(&self) -> bool {
        let first = &self.bytes[..self.bytes.len().min(SAMPLE_BYTES)];
        lz4_flex::block::compress(first).len() <= first.len() / 8 * 7
    }
}

impl OpenSegment {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        self.writer.put(key, value).map_err(write_error)?;
        self.unwritten += (key.len() + value.len()) as u64;
        if self.unwritten >= WRITEBACK_BYTES {
            self.unwritten = 0;
            writeback::begin(&self.file);
        }
        Ok(())
    }
}

impl RocksStage {
    /// Starts a new staged file, and removes any unfinished one of this name.
    pub(super) fn new(shared: Arc<RocksShared>, name: &str) -> Result<Self, EngineError> {
        let dir = shared.staged_dir();
        remove(&open_path(dir, name))
            .and_then(|()| list::remove_unlisted(dir, name))
            .map_err(|error| EngineError::from_io(WRITING, &error))?;
        Ok(Self::with(shared, name, SegmentList::default()))
    }

    /// Resumes after the last checkpoint. Returns `None` if there is none or a segment is damaged.
    pub(super) fn resume(
        shared: Arc<RocksShared>,
        name: &str,
    ) -> Result<Option<Self>, EngineError> {
        let dir = shared.staged_dir();
        let list = match SegmentList::read(&open_path(dir, name)) {
            Ok(Some(list)) if list.is_intact(dir, name).map_err(read_error)? => list,
            Ok(None) => return Ok(None),
            Ok(Some(_)) => return discard_unfinished(&shared, name).map(|()| None),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return discard_unfinished(&shared, name).map(|()| None);
            }
            Err(error) => return Err(read_error(error)),
        };
        // Drop the segments written after the checkpoint; the sender will send that data again.
        list::remove_unlisted(dir, name).map_err(read_error)?;
        Ok(Some(Self::with(shared, name, list)))
    }

    fn with(shared: Arc<RocksShared>, name: &str, list: SegmentList) -> Self {
        Self {
            current: None,
            sample: SegmentSample::default(),
            shared,
            name: name.to_owned(),
            list,
        }
    }

    pub(super) fn note(&self) -> Bytes {
        self.list.note.clone()
    }

    fn end_segment(&mut self) -> Result<(), EngineError> {
        if !self.sample.lengths.is_empty() {
            self.begin_segment()?;
        }
        let Some(current) = &mut self.current else { return Ok(()) };
        current.writer.finish().map_err(write_error)?;
        let path = segment_path(self.shared.staged_dir(), &self.name, current.number);
        let segment = current
            .file
            .sync_all()
            .and_then(|()| StagedSegment::of(&path, current.number))
            .map_err(|error| EngineError::from_io(WRITING, &error))?;
        self.list.parts.last_mut().expect("no CF for the segment").segments.push(segment);
        self.current = None;
        Ok(())
    }

    /// Starts a segment with the sampled entries. On failure they remain in the sample.
    fn begin_segment(&mut self) -> Result<(), EngineError> {
        let cf = self.list.parts.last().expect("no CF for the sampled entries").cf;
        let options = self.shared.staged_options(cf);
        let options =
            if self.sample.is_compressible() { &options.compressed } else { &options.uncompressed };
        // SAFETY: the options live in the heap allocation of `shared`, which this struct holds
        // for longer than the writer; the extended lifetime never leaves the struct.
        let options: &'static Options = unsafe { &*std::ptr::from_ref(options) };
        let writer = SstFileWriter::create(options);
        let number = self.shared.next_segment().fetch_add(1, Ordering::Relaxed);
        let path = segment_path(self.shared.staged_dir(), &self.name, number);
        open(&writer, &path)?;
        let file = File::open(&path).map_err(|error| EngineError::from_io(WRITING, &error))?;
        let mut rest = self.sample.bytes.as_slice();
        let offset = self.list.bytes - rest.len() as u64;
        let current =
            self.current.insert(OpenSegment { writer, number, file, unwritten: 0, offset });
        for &(key, value) in &self.sample.lengths {
            current.put(&rest[..key], &rest[key..key + value])?;
            rest = &rest[key + value..];
        }
        self.sample = SegmentSample::default();
        Ok(())
    }
}

/// Opens a writer. `SstFileWriter::open` borrows the writer for its whole lifetime parameter, so
/// this wrapper shortens that lifetime.
pub(super) fn open<'a>(writer: &'a SstFileWriter<'a>, path: &Path) -> Result<(), EngineError> {
    writer.open(path).map_err(write_error)
}

impl Stage for RocksStage {
    fn add(&mut self, cf: Cf, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        assert!(cf.number().is_some(), "{cf:?} holds no region data");
        let last = self.list.parts.last().map(|part| (part.cf, part.last.as_slice()));
        if last.is_some_and(|last| last >= (cf, key)) {
            return Err(EngineError::Unordered { name: self.name.clone() });
        }
        let is_new_cf = last.is_none_or(|(last_cf, _)| last_cf != cf);
        let is_full = |it: &OpenSegment| self.list.bytes - it.offset >= SEGMENT_BYTES;
        if is_new_cf || self.current.as_ref().is_some_and(is_full) {
            self.end_segment()?;
        }
        match &mut self.current {
            Some(current) => current.put(key, value)?,
            None => {
                self.sample.bytes.extend_from_slice(key);
                self.sample.bytes.extend_from_slice(value);
                self.sample.lengths.push((key.len(), value.len()));
            }
        }
        if is_new_cf {
            let (first, segments) = (key.to_vec(), Vec::new());
            self.list.parts.push(StagedFamily { cf, first, last: Vec::new(), segments });
        }
        if let Some(part) = self.list.parts.last_mut() {
            part.last.clear();
            part.last.extend_from_slice(key);
        }
        if cf == Cf::Write {
            self.list.max_commit_ts = self.list.max_commit_ts.max(commit_ts_of(key));
        }
        self.list.entries += 1;
        self.list.bytes += (key.len() + value.len()) as u64;
        if self.sample.bytes.len() >= SAMPLE_BYTES {
            self.begin_segment()?;
        }
        Ok(())
    }

    fn checkpoint(&mut self, note: &[u8]) -> Result<(), EngineError> {
        self.end_segment()?;
        self.list.note = Bytes::copy_from_slice(note);
        self.list
            .write(&open_path(self.shared.staged_dir(), &self.name))
            .map_err(|error| EngineError::from_io(WRITING, &error))
    }

    fn finish(mut self: Box<Self>) -> Result<StagedFile, EngineError> {
        self.end_segment()?;
        self.list.note = Bytes::new();
        let dir = self.shared.staged_dir();
        self.list
            .write(&done_path(dir, &self.name))
            .and_then(|()| remove(&open_path(dir, &self.name)))
            .and_then(|()| list::remove_unlisted(dir, &self.name))
            .and_then(|()| sync_dir(dir))
            .map_err(|error| EngineError::from_io(WRITING, &error))?;
        self.shared.verified().lock().insert(self.name.clone());
        let (entries, bytes) = (self.list.entries, self.list.bytes);
        Ok(StagedFile { name: self.name.clone(), entries, bytes })
    }
}

impl Drop for RocksStage {
    fn drop(&mut self) {
        if let Some(current) = &self.current {
            let path = segment_path(self.shared.staged_dir(), &self.name, current.number);
            // If this fails, the next startup removes the file.
            let _ = fs::remove_file(path);
        }
    }
}

/// Bytes sampled to decide whether to compress a segment.
const SAMPLE_BYTES: usize = 64 << 10;
/// Bytes after which writeback is started. RocksDB does this for its own files, but exposes it for
/// external SST files only in C++.
const WRITEBACK_BYTES: u64 = 1 << 20;
/// Size at which a segment ends even without a checkpoint. A compaction rewrites each input file in
/// full, so larger segments would make compactions larger after the ingest.
const SEGMENT_BYTES: u64 = 32 << 20;
pub(super) const WRITING: &str = "writing a staged file";

pub(super) fn write_error(error: rocksdb::Error) -> EngineError {
    EngineError::from_rocks(WRITING, &error)
}

fn read_error(error: io::Error) -> EngineError {
    EngineError::from_io("reading a staged file", &error)
}

pub(super) fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Returns the names of the unfinished files that can be resumed, each with the opaque bytes that
/// the caller saved with its last checkpoint.
pub(super) fn list_unfinished(dir: &Path) -> io::Result<Vec<(String, Bytes)>> {
    let mut found = Vec::new();
    for name in list::names(dir, "open")? {
        match SegmentList::read(&open_path(dir, &name)) {
            Ok(Some(list)) => found.push((name, list.note)),
            Ok(None) => {}
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                remove(&open_path(dir, &name))?;
                list::remove_unlisted(dir, &name)?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

fn discard_unfinished(shared: &RocksShared, name: &str) -> Result<(), EngineError> {
    tracing::warn!(name, "discarding a damaged staged file; the snapshot will be received again");
    let dir = shared.staged_dir();
    remove(&open_path(dir, name))
        .and_then(|()| list::remove_unlisted(dir, name))
        .map_err(read_error)
}

/// Removes a staged file, finished or not.
pub(super) fn discard(shared: &RocksShared, name: &str) -> io::Result<()> {
    shared.verified().lock().remove(name);
    let dir = shared.staged_dir();
    remove(&open_path(dir, name))?;
    remove(&done_path(dir, name))?;
    list::remove_unlisted(dir, name)
}

/// Returns the segment list of a finished file. Verifies the segments if an earlier process wrote
/// them.
pub(super) fn load_finished(shared: &RocksShared, name: &str) -> Result<SegmentList, EngineError> {
    let dir = shared.staged_dir();
    let bad = |reason: &str| {
        let (name, reason) = (name.to_owned(), reason.to_owned());
        EngineError::BadStaged { name, reason }
    };
    let list = match SegmentList::read(&done_path(dir, name)) {
        Ok(Some(list)) => list,
        Ok(None) => return Err(EngineError::NotStaged { name: name.to_owned() }),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            return Err(bad(&error.to_string()));
        }
        Err(error) => return Err(read_error(error)),
    };
    if !shared.verified().lock().contains(name) {
        if !list.is_intact(dir, name).map_err(read_error)? {
            return Err(bad("one of its SST files is missing or damaged"));
        }
        shared.verified().lock().insert(name.to_owned());
    }
    Ok(list)
}
