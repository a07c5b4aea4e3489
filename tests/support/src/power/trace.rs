//! The file operations that `recorder.c` has logged.
//!
//! A record is four native-endian `u64` (kind, number, length of the path, length of the data),
//! then the path and the data.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use bytes::{Buf as _, Bytes};

/// One successful file operation.
#[derive(Clone, Debug)]
pub struct Event {
    /// The file or directory, relative to the recorded directory.
    pub path: PathBuf,
    /// What was done to it.
    pub operation: Operation,
}

/// The kinds of [`Event`].
#[derive(Clone, Debug)]
pub enum Operation {
    /// Creates an empty file.
    Create,
    /// Creates an empty directory.
    CreateDir,
    /// Creates a hard link to this path.
    Link(PathBuf),
    /// Renames this path, within its directory.
    Rename(PathBuf),
    /// Removes the name.
    Remove,
    /// Writes bytes at an offset.
    Write(usize, Bytes),
    /// Sets the length.
    Resize(usize),
    /// The thread with this id calls fsync.
    BeginSync(u64),
    /// The fsync of the thread with this id returns.
    EndSync(u64),
}

/// Decodes a trace. A killed process can leave an incomplete last record, which is ignored.
pub(super) fn decode(mut trace: Bytes) -> Vec<Event> {
    std::iter::from_fn(|| next(&mut trace)).collect()
}

fn next(trace: &mut Bytes) -> Option<Event> {
    let mut field = || trace.try_get_u64_ne().ok();
    let (kind, number, path_bytes, data_bytes) = (field()?, field()?, field()?, field()?);
    if (trace.len() as u64) < path_bytes + data_bytes {
        return None;
    }
    let path = relative(&trace.split_to(path_bytes as usize));
    let data = trace.split_to(data_bytes as usize);
    let operation = match kind {
        0 => Operation::Create,
        1 => Operation::CreateDir,
        2 => Operation::Link(relative(&data)),
        3 => Operation::Rename(relative(&data)),
        4 => Operation::Remove,
        5 => Operation::Write(number as usize, data),
        6 => Operation::Resize(number as usize),
        7 => Operation::BeginSync(number),
        8 => Operation::EndSync(number),
        _ => panic!("the trace has a record of kind {kind}"),
    };
    Some(Event { path, operation })
}

fn relative(path: &[u8]) -> PathBuf {
    let names = path.split(|byte| *byte == b'/').filter(|name| !matches!(name, [] | [b'.']));
    names.map(OsStr::from_bytes).collect()
}
