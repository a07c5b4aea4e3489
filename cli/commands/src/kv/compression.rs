//! Decompresses an import file. Its first bytes decide, so that a pipe needs no flag.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use flate2::read::MultiGzDecoder;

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
    Ok(if is_gzip { Box::new(Gzip(MultiGzDecoder::new(source))) } else { Box::new(source) })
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

/// Reports damage as invalid data, which reading the file again would not cure.
struct Gzip<R>(MultiGzDecoder<R>);

impl<R: Read> Read for Gzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidInput | io::ErrorKind::UnexpectedEof => io::Error::new(
                io::ErrorKind::InvalidData,
                format!("is a damaged or incomplete gzip file ({error})"),
            ),
            _ => error,
        })
    }
}
