//! The list of the segments (SST files) that make up a staged file: sorted data, such as a received
//! snapshot, that is written outside the database and ingested later.
//!
//! A list has its own checksum and one for each segment, so that a restarted process can verify a
//! staged file before appending more to it.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};
use quorate_proto::KeyRange;

use crate::Cf;
use crate::durable::{sync_dir, write_durably};

/// Identifies a segment list and its format version.
const MAGIC: &[u8] = b"quorate staged 2\n";
/// Magic of format 1, which has no column families: all data belongs to [`Cf::Data`].
const MAGIC_V1: &[u8] = b"quorate staged 1\n";
const READ_BYTES: usize = 1 << 20;

/// The contents of a segment list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SegmentList {
    /// Total number of entries in all segments.
    pub(super) entries: u64,
    /// Total bytes of keys and values in all segments.
    pub(super) bytes: u64,
    /// The opaque bytes that the caller saved when it last made the staged file durable.
    pub(super) note: Bytes,
    /// The non-empty column families, in the order of [`Cf::REGIONAL`].
    pub(super) parts: Vec<StagedFamily>,
    /// The highest timestamp in [`Cf::Write`]. Releases before 0.1.4 ignore it and do not write it,
    /// which makes it `u64::MAX`.
    pub(super) max_commit_ts: u64,
}

/// The segments of one column family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StagedFamily {
    pub(super) cf: Cf,
    /// Smallest and greatest key.
    pub(super) first: Vec<u8>,
    pub(super) last: Vec<u8>,
    pub(super) segments: Vec<StagedSegment>,
}

impl StagedFamily {
    /// Returns the smallest range that contains all its keys.
    pub(super) fn range(&self) -> KeyRange {
        KeyRange::new(self.first.clone(), [&self.last[..], &[0]].concat())
    }
}

/// One SST file of a staged file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StagedSegment {
    /// The segment number, which is unique in the directory.
    pub(super) number: u64,
    /// Its length in bytes.
    pub(super) length: u64,
    /// CRC-32 (IEEE) of the whole file.
    pub(super) crc: u32,
}

impl SegmentList {
    /// Returns all segments in order.
    pub(super) fn segments(&self) -> impl Iterator<Item = &StagedSegment> {
        self.parts.iter().flat_map(|part| &part.segments)
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.put_u64_le(self.entries);
        out.put_u64_le(self.bytes);
        put_prefixed(&mut out, &self.note);
        out.put_u8(self.parts.len() as u8);
        for part in &self.parts {
            out.put_u8(part.cf.number().unwrap_or_default());
            put_prefixed(&mut out, &part.first);
            put_prefixed(&mut out, &part.last);
            out.put_u32_le(part.segments.len() as u32);
            for segment in &part.segments {
                out.put_u64_le(segment.number);
                out.put_u64_le(segment.length);
                out.put_u32_le(segment.crc);
            }
        }
        out.put_u64_le(self.max_commit_ts);
        let crc = crc32fast::hash(&out);
        out.put_u32_le(crc);
        out
    }

    fn decode(text: &[u8]) -> Option<Self> {
        let (body, mut crc) = text.split_at_checked(text.len().checked_sub(4)?)?;
        if crc32fast::hash(body) != crc.get_u32_le() {
            return None;
        }
        if let Some(body) = body.strip_prefix(MAGIC_V1) {
            return Self::decode_v1(Bytes::copy_from_slice(body));
        }
        let mut body = Bytes::copy_from_slice(body.strip_prefix(MAGIC)?);
        let entries = body.try_get_u64_le().ok()?;
        let bytes = body.try_get_u64_le().ok()?;
        let note = take_prefixed(&mut body)?;
        let mut parts = Vec::new();
        for _ in 0..body.try_get_u8().ok()? {
            let cf = Cf::from_number(body.try_get_u8().ok()?.into())?;
            let (first, last) =
                (take_prefixed(&mut body)?.to_vec(), take_prefixed(&mut body)?.to_vec());
            parts.push(StagedFamily { cf, first, last, segments: take_segments(&mut body)? });
        }
        let max_commit_ts = body.try_get_u64_le().unwrap_or(u64::MAX);
        Some(Self { entries, bytes, note, parts, max_commit_ts })
    }

    /// Decodes format 1, which has no column families.
    fn decode_v1(mut body: Bytes) -> Option<Self> {
        let entries = body.try_get_u64_le().ok()?;
        let bytes = body.try_get_u64_le().ok()?;
        let (first, last) =
            (take_prefixed(&mut body)?.to_vec(), take_prefixed(&mut body)?.to_vec());
        let note = take_prefixed(&mut body)?;
        let segments = take_segments(&mut body)?;
        let part = StagedFamily { cf: Cf::Data, first, last, segments };
        let parts = if entries == 0 { Vec::new() } else { vec![part] };
        Some(Self { entries, bytes, note, parts, max_commit_ts: 0 })
    }

    /// Reads a list. Returns `None` if it is missing, and `InvalidData` if it is damaged.
    pub(super) fn read(path: &Path) -> io::Result<Option<Self>> {
        match fs::read(path) {
            Ok(text) => match Self::decode(&text) {
                Some(list) => Ok(Some(list)),
                None => Err(io::Error::new(io::ErrorKind::InvalidData, "segment list is damaged")),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Writes a list durably and atomically, once the names of its segments are durable.
    pub(super) fn write(&self, path: &Path) -> io::Result<()> {
        path.parent().map_or(Ok(()), sync_dir)?;
        write_durably(path, &self.encode())
    }

    /// Returns true if all segments exist and match their checksums.
    pub(super) fn is_intact(&self, dir: &Path, name: &str) -> io::Result<bool> {
        for segment in self.segments() {
            match StagedSegment::of(&segment_path(dir, name, segment.number), segment.number) {
                Ok(found) if found == *segment => {}
                Ok(_) => return Ok(false),
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }
}

impl StagedSegment {
    /// Reads the file to compute its length and checksum.
    pub(super) fn of(path: &Path, number: u64) -> io::Result<Self> {
        let mut file = File::open(path)?;
        let mut hasher = crc32fast::Hasher::new();
        let mut buffer = vec![0; READ_BYTES];
        let mut length = 0;
        loop {
            let read = file.read(&mut buffer)?;
            if read == 0 {
                return Ok(Self { number, length, crc: hasher.finalize() });
            }
            hasher.update(&buffer[..read]);
            length += read as u64;
        }
    }
}

fn put_prefixed(out: &mut Vec<u8>, text: &[u8]) {
    out.put_u32_le(text.len() as u32);
    out.put_slice(text);
}

fn take_prefixed(body: &mut Bytes) -> Option<Bytes> {
    let length = body.try_get_u32_le().ok()? as usize;
    (length <= body.len()).then(|| body.split_to(length))
}

fn take_segments(body: &mut Bytes) -> Option<Vec<StagedSegment>> {
    let mut segments = Vec::new();
    for _ in 0..body.try_get_u32_le().ok()? {
        segments.push(StagedSegment {
            number: body.try_get_u64_le().ok()?,
            length: body.try_get_u64_le().ok()?,
            crc: body.try_get_u32_le().ok()?,
        });
    }
    Some(segments)
}

/// Returns the path of an unfinished staged file's list.
pub(super) fn open_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.open"))
}

/// Returns the path of a finished staged file's list.
pub(super) fn done_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.done"))
}

pub(super) fn segment_path(dir: &Path, name: &str, number: u64) -> PathBuf {
    dir.join(format!("{name}.{number}.seg"))
}

/// Parses a segment's file name into the staged file's name and the segment number.
fn parse_segment(file: &str) -> Option<(&str, u64)> {
    let (name, number) = file.strip_suffix(".seg")?.split_once('.')?;
    Some((name, number.parse().ok()?))
}

/// Returns the sorted names of the staged files that have a list with this extension (`open` or
/// `done`).
pub(super) fn names(dir: &Path, extension: &str) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let file = entry?.file_name();
        let name = file.to_str().and_then(|file| file.strip_suffix(extension)?.strip_suffix('.'));
        names.extend(name.map(str::to_owned));
    }
    names.sort();
    Ok(names)
}

/// Removes the segments of `name` that are in neither its `.open` nor its `.done` list.
pub(super) fn remove_unlisted(dir: &Path, name: &str) -> io::Result<()> {
    let mut listed = Vec::new();
    for path in [open_path(dir, name), done_path(dir, name)] {
        match SegmentList::read(&path) {
            Ok(Some(list)) => listed.extend(list.segments().map(|segment| segment.number)),
            Ok(None) => {}
            // The segments of a damaged list are unusable, so they are removed.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
            // The list may be intact and name any of the segments. A later call cleans up.
            Err(_) => return Ok(()),
        }
    }
    let mut unlisted = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let file = entry.file_name();
        if let Some((owner, number)) = file.to_str().and_then(parse_segment)
            && owner == name
            && !listed.contains(&number)
        {
            unlisted.push(entry.path());
        }
    }
    if !unlisted.is_empty() {
        // Otherwise a power cut could bring back a removed list without its segments.
        sync_dir(dir)?;
    }
    // Another thread may be discarding the same file.
    unlisted.iter().try_for_each(|segment| super::stage::remove(segment))
}

/// Removes all unlisted files at startup. Returns the next unused segment number.
pub(super) fn remove_orphans(dir: &Path) -> io::Result<u64> {
    // A killed process may not have synced a list that this one is going to rely on.
    sync_dir(dir)?;
    let mut next = 0;
    let mut owners = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let file = path.file_name().and_then(|file| file.to_str()).unwrap_or_default();
        if let Some((owner, number)) = parse_segment(file) {
            next = next.max(number + 1);
            owners.push(owner.to_owned());
        } else if !file.ends_with(".open") && !file.ends_with(".done") {
            fs::remove_file(&path)?;
        }
    }
    owners.sort();
    owners.dedup();
    owners.iter().try_for_each(|owner| remove_unlisted(dir, owner))?;
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_round_trips_and_damage_is_detected() {
        let segments = vec![StagedSegment { number: 7, length: 100, crc: 5 }];
        let part =
            |cf, segments| StagedFamily { cf, first: b"a".to_vec(), last: b"c".to_vec(), segments };
        let list = SegmentList {
            entries: 3,
            bytes: 12,
            max_commit_ts: 9,
            note: Bytes::from_static(b"note"),
            parts: vec![part(Cf::Data, segments), part(Cf::Write, Vec::new())],
        };
        let encoded = list.encode();
        assert_eq!(SegmentList::decode(&encoded), Some(list.clone()));
        let mut older = encoded[..encoded.len() - 12].to_vec();
        older.put_u32_le(crc32fast::hash(&older));
        assert_eq!(
            SegmentList::decode(&older),
            Some(SegmentList { max_commit_ts: u64::MAX, ..list })
        );
        for at in 0..encoded.len() {
            let mut damaged = encoded.clone();
            damaged[at] ^= 1;
            assert_eq!(SegmentList::decode(&damaged), None);
            assert_eq!(SegmentList::decode(&encoded[..at]), None);
        }
    }

    #[test]
    fn a_format_1_list_decodes_as_the_data_family() {
        let mut text = MAGIC_V1.to_vec();
        text.put_u64_le(3);
        text.put_u64_le(12);
        for part in [b"a", b"c", b"n"] {
            put_prefixed(&mut text, part);
        }
        text.put_u32_le(1);
        text.put_u64_le(7);
        text.put_u64_le(100);
        text.put_u32_le(5);
        let crc = crc32fast::hash(&text);
        text.put_u32_le(crc);
        let list = SegmentList::decode(&text).unwrap();
        assert_eq!((list.entries, list.bytes, &list.note[..]), (3, 12, &b"n"[..]));
        let segments = vec![StagedSegment { number: 7, length: 100, crc: 5 }];
        let part =
            StagedFamily { cf: Cf::Data, first: b"a".to_vec(), last: b"c".to_vec(), segments };
        assert_eq!(list.parts, [part]);
    }

    #[test]
    fn segment_file_names_are_parsed() {
        assert_eq!(parse_segment("r1-p2.17.seg"), Some(("r1-p2", 17)));
        assert_eq!(parse_segment("r1-p2.x.seg"), None);
        assert_eq!(parse_segment("r1-p2.17.link"), None);
    }

    #[test]
    fn segments_are_removed_if_their_list_is_damaged_but_not_after_an_io_error() {
        let dir = tempfile::tempdir().unwrap();
        let (segment, list) = (segment_path(dir.path(), "file", 1), done_path(dir.path(), "file"));
        fs::write(&segment, "data").unwrap();
        // Reading a directory fails with an IO error.
        fs::create_dir(&list).unwrap();
        remove_unlisted(dir.path(), "file").unwrap();
        assert!(segment.exists());
        fs::remove_dir(&list).unwrap();
        fs::write(&list, "damaged").unwrap();
        remove_unlisted(dir.path(), "file").unwrap();
        assert!(!segment.exists());
    }
}
