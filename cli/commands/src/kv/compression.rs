//! Compresses an export, and decompresses an import. There the first bytes decide, so that a pipe
//! needs no flag.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write as _};
use std::path::Path;

use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;

const GZIP: &[u8] = b"\x1f\x8b\x08";
/// The formats that are only recognised: their first bytes, their name, and a command that unpacks
/// them to stdout.
const OTHERS: [(&[u8], &str, &str); 3] = [
    (b"PK\x03\x04", "a ZIP archive, or a spreadsheet that must be saved as CSV", "unzip -p"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd", "zstd -dc"),
    (b"\xfd7zX", "compressed with xz", "xz -dc"),
];

/// Returns the content of `source`, decompressed if it is gzip.
///
/// # Errors
/// The source cannot be read, or has another compression.
pub(super) fn decompressed<'a>(mut source: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let head = first_bytes(&mut source)?;
    if let Some((_, name, command)) = OTHERS.iter().find(|(magic, ..)| head == *magic) {
        let message = format!("is {name}: unpack it with `{command} FILE | quorate kv import -`");
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    let is_gzip = head.starts_with(GZIP);
    let source = io::Cursor::new(head).chain(source);
    if !is_gzip {
        return Ok(Box::new(source));
    }
    Ok(Box::new(Gzip(Some(GzDecoder::new(BufReader::new(source))))))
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
    File::open(path).and_then(first_bytes).is_ok_and(|head| head.starts_with(GZIP))
}

fn first_bytes(source: impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    source.take(4).read_to_end(&mut head)?;
    Ok(head)
}

/// The content of all members of a gzip file. It holds the current one, or `None` at the end.
struct Gzip<R>(Option<GzDecoder<R>>);

impl<R: BufRead> Gzip<R> {
    fn read_members(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.0 {
            let count = member.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            let has_next = skip_zeros(member.get_mut())?;
            self.0 = self.0.take().filter(|_| has_next).map(|it| GzDecoder::new(it.into_inner()));
        }
        Ok(0)
    }
}

impl<R: BufRead> Read for Gzip<R> {
    /// Reports damage as invalid data, which reading the file again would not cure.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.read_members(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidInput | io::ErrorKind::UnexpectedEof => io::Error::new(
                io::ErrorKind::InvalidData,
                format!("is a damaged or incomplete gzip file ({error})"),
            ),
            _ => error,
        })
    }
}

/// Skips the zeros with which some programs fill a file's last block. Returns whether more follows.
fn skip_zeros(source: &mut impl BufRead) -> io::Result<bool> {
    loop {
        let available = source.fill_buf()?;
        let zeros = available.iter().take_while(|byte| **byte == 0).count();
        if zeros == 0 {
            return Ok(!available.is_empty());
        }
        source.consume(zeros);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_zeros_may_follow_the_last_member() {
        let members = [&b"a"[..], b"", b"b"].map(|text| gzip_member(text).unwrap()).concat();
        let read = |rest: &[u8]| io::read_to_string(decompressed(members.chain(rest)).unwrap());
        assert_eq!(read(b"").unwrap(), "ab");
        assert_eq!(read(&[0; 20_000]).unwrap(), "ab");
        assert_eq!(read(b"\0\0not gzip at all").unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
