//! Opens an input file, and decodes its bytes to UTF-8.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;

use crate::exit::{CliFailure, CliResult};

/// Opens a file, or stdin for `-`. Also returns the size if it is a regular file.
///
/// # Errors
/// The file cannot be opened.
pub(crate) fn open(path: &Path) -> CliResult<(Box<dyn Read + Send>, Option<u64>)> {
    if path.as_os_str() == "-" {
        return Ok((Box::new(io::stdin()), None));
    }
    let open = || {
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        if metadata.is_dir() {
            return Err(io::Error::other("it is a directory"));
        }
        Ok((file, metadata.is_file().then_some(metadata.len())))
    };
    let (file, size) = open().map_err(|error| {
        CliFailure::error(format!("cannot read {}: {error}; check the path", path.display()))
    })?;
    Ok((Box::new(file), size))
}

/// Decodes text in `encoding`, and removes a byte order mark, which takes precedence. Invalid UTF-8
/// passes through. Invalid bytes of other encodings become U+FFFD.
pub(crate) fn decoded(source: impl Read, encoding: Option<&'static Encoding>) -> impl Read {
    let encoding = encoding.filter(|it| *it != UTF_8);
    DecodeReaderBytesBuilder::new()
        .encoding(encoding)
        .bom_override(true)
        .utf8_passthru(encoding.is_none())
        .strip_bom(true)
        .build(source)
}
