//! Compresses an export, and decompresses an import. There the first bytes decide, so that a pipe
//! needs no flag.

use std::fs::File;
use std::io::{self, Read, Write as _};
use std::path::Path;

use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;

const GZIP: &[u8] = b"\x1f\x8b\x08";

/// Returns the content of `source`, decompressed if it is gzip.
pub(super) fn decompressed<'a>(mut source: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let head = first_bytes(&mut source)?;
    let is_gzip = head == GZIP;
    let source = io::Cursor::new(head).chain(source);
    Ok(if is_gzip { Box::new(MultiGzDecoder::new(source)) } else { Box::new(source) })
}

/// Returns whether a file's name ends in `.gz`.
pub(super) fn has_gzip_name(path: &Path) -> bool {
    path.extension().is_some_and(|it| it.eq_ignore_ascii_case("gz"))
}

/// Returns `text` as one *member*. A gzip file is any sequence of those, so an export can be resumed
/// after each.
pub(super) fn gzip_member(text: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(text)?;
    encoder.finish()
}

/// Returns whether a regular file is gzip, so that its size is not that of its content.
pub(super) fn is_compressed(path: &Path) -> bool {
    File::open(path).and_then(first_bytes).is_ok_and(|head| head == GZIP)
}

/// Reads three bytes, which hold the mark of gzip or a byte order mark.
pub(super) fn first_bytes(source: impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    source.take(3).read_to_end(&mut head)?;
    Ok(head)
}
