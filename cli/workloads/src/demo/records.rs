//! The records that a demo loads: a given file, or generated ones.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Write as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::kv::lines;
use quorate_proto::text::plural;

/// The demo's own copy of the records, and their keys.
#[derive(Debug)]
pub(super) struct Records {
    /// The file of valid KEY TAB VALUE lines.
    pub(super) file: PathBuf,
    /// The keys, sorted and deduplicated.
    pub(super) keys: Vec<Bytes>,
}

impl Records {
    /// Writes the first `limit` valid lines of `given`, or else generated lines, into `dir`.
    ///
    /// # Errors
    /// The file cannot be read or copied, or there are too few records.
    pub(super) fn create(given: Option<&Path>, dir: &Path, limit: usize) -> CliResult<Self> {
        let Some(path) = given else {
            return Self::copy(generated().map(Ok), "the generated sample", dir, limit);
        };
        let name = path.display().to_string();
        let source = File::open(path).map_err(|error| {
            CliFailure::error(format!("cannot read {name}: {error}; check the path"))
        })?;
        Self::copy(BufReader::new(source).split(b'\n'), &name, dir, limit)
    }

    fn copy(
        source: impl Iterator<Item = io::Result<Vec<u8>>>,
        name: &str,
        dir: &Path,
        limit: usize,
    ) -> CliResult<Self> {
        let file = dir.join("records.tsv");
        let failed = |error: io::Error| {
            CliFailure::error(format!("cannot copy records from {name}: {error}"))
        };
        let mut to = BufWriter::new(File::create(&file).map_err(failed)?);
        let mut keys = Vec::new();
        for line in source {
            let line = line.map_err(failed)?;
            let Ok((key, _)) = lines::parse(&line) else { continue };
            keys.push(key);
            to.write_all(&line).and_then(|()| to.write_all(b"\n")).map_err(failed)?;
            if keys.len() >= limit {
                break;
            }
        }
        to.flush().map_err(failed)?;
        keys.sort_unstable();
        keys.dedup();
        if keys.len() < MIN_RECORDS {
            let advice = match limit < MIN_RECORDS {
                true => "raise --count",
                false => "give a larger file of KEY TAB VALUE lines",
            };
            return Err(CliFailure::error(format!(
                "{name} has {}, a demo needs {MIN_RECORDS}: {advice}",
                plural(keys.len(), "record")
            )));
        }
        Ok(Self { file, keys })
    }

    /// Returns `count` evenly spaced keys.
    pub(super) fn evenly_spaced_keys(&self, count: usize) -> Vec<Bytes> {
        let step = self.keys.len() as f64 / count as f64;
        (0..count).map(|at| self.keys[((at as f64 + 0.5) * step) as usize].clone()).collect()
    }
}

/// Minimum number of records for a meaningful demo.
const MIN_RECORDS: usize = 1_000;

/// Maximum number of generated records, about 130 MB.
const MAX_GENERATED: usize = 1_000_000;

/// Generates lines that resemble a package index: long shared prefixes and varied value lengths.
fn generated() -> impl Iterator<Item = Vec<u8>> {
    const FIELDS: [&str; 4] = ["Depends", "Description", "Section", "Version"];
    (0..MAX_GENERATED).map(|number| {
        let (package, field) = (number / FIELDS.len(), FIELDS[number % FIELDS.len()]);
        let length = 10 + number * 79 % 190;
        format!("sample/package-{package:06}/{field}\t{number:v<length$}").into_bytes()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_valid_lines_are_used() {
        let dir = tempfile::tempdir().unwrap();
        let given = dir.path().join("given");
        let mut text = "no tab\n".to_owned();
        (0..3_000).for_each(|number| text += &format!("{:05}\tv\n", (number * 7) % 3_000));
        std::fs::write(&given, text).unwrap();
        let records = Records::create(Some(&given), dir.path(), 2_000).unwrap();
        assert_eq!(records.keys.len(), 2_000);
        assert!(records.keys.is_sorted());
        assert_eq!(std::fs::read_to_string(&records.file).unwrap().lines().count(), 2_000);
        let spread = records.evenly_spaced_keys(4);
        assert_eq!(spread.len(), 4);
        assert!(spread.is_sorted() && spread[0] > records.keys[0]);
    }

    #[test]
    fn records_are_generated_if_no_file_is_given() {
        let dir = tempfile::tempdir().unwrap();
        let records = Records::create(None, dir.path(), 2_000).unwrap();
        assert_eq!(records.keys.len(), 2_000);
        assert_eq!(std::fs::read_to_string(&records.file).unwrap().lines().count(), 2_000);
        let message = Records::create(None, dir.path(), 10).unwrap_err().message;
        assert!(message.ends_with("raise --count"), "{message}");
    }

    #[test]
    fn too_few_records_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let given = dir.path().join("given");
        std::fs::write(&given, "a\tb\n").unwrap();
        let message = Records::create(Some(&given), dir.path(), 10).unwrap_err().message;
        assert!(message.contains("has 1 record,"), "{message}");
    }
}
