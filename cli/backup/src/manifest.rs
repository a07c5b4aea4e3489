//! The backup manifest. Its file has one line of JSON, followed by a line with that line's SHA-256.

use std::time::{Duration, UNIX_EPOCH};

use quorate_client::Timestamp;
use quorate_proto::{KeyRange, key};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use serde_json::{Map, Value};

use crate::configuration::{ManifestConfiguration, excludes_older_releases};
use crate::keyspaces::SavedKeyspace;

/// The `format` of a manifest that older releases must refuse, because they would ignore its
/// configuration. Its [`BackupFormat`] is in the field `chunk_format`.
const CONFIGURATION_FORMAT: u32 = 4;

/// The format version of chunks, and of manifests before [`CONFIGURATION_FORMAT`]. The number 3
/// denotes an encrypted repository, whose decrypted files have the other formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "u32", try_from = "u32")]
pub(crate) enum BackupFormat {
    /// Chunks are compressed, and named by SHA-256.
    V1 = 1,
    /// Chunks are compressed only if that saves enough, and named by BLAKE3. On CPUs without SHA
    /// instructions, SHA-256 took 40 % of the time of a restore.
    V2 = 2,
}

impl BackupFormat {
    pub(crate) const LATEST: Self = Self::V2;

    /// Computes the checksum of a chunk file, which is also its name.
    pub(crate) fn digest(self, file: &[u8]) -> ChunkDigest {
        match self {
            Self::V1 => ChunkDigest::Sha256(sha256(file)),
            Self::V2 => ChunkDigest::Blake3(blake3::hash(file).to_string()),
        }
    }
}

impl From<BackupFormat> for u32 {
    fn from(format: BackupFormat) -> Self {
        format as u32
    }
}

impl TryFrom<u32> for BackupFormat {
    type Error = String;

    fn try_from(number: u32) -> Result<Self, String> {
        let known = [Self::V1, Self::V2].into_iter().find(|format| u32::from(*format) == number);
        known.ok_or_else(|| {
            format!("has format {number}, which this program cannot read: use a newer release")
        })
    }
}

/// The checksum of a chunk's file, in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ChunkDigest {
    Sha256(String),
    Blake3(String),
}

impl ChunkDigest {
    /// Returns the format of the chunk that has this digest.
    pub(crate) fn format(&self) -> BackupFormat {
        match self {
            Self::Sha256(_) => BackupFormat::V1,
            Self::Blake3(_) => BackupFormat::V2,
        }
    }

    pub(crate) fn text(&self) -> &str {
        let (Self::Sha256(text) | Self::Blake3(text)) = self;
        text
    }
}

/// Describes a complete backup, or the stored part of an unfinished one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupManifest {
    pub(crate) format: BackupFormat,
    pub(crate) cluster_id: u64,
    timestamp: u64,
    /// Time at which the backup's progress was last saved (a checkpoint), by placement's clock.
    #[serde(default)]
    pub(crate) checkpoint_ms: u64,
    /// A timestamp taken after the last read. Only a backup that has one can be the base of a
    /// point-in-time restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) finished: Option<u64>,
    /// The position in the cluster's history from which an unfinished backup has read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) history_position: Option<u64>,
    /// The event number of the cluster's last unsafe recovery before the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) last_recovery: Option<u64>,
    /// The named keyspaces at the start of the backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) keyspaces: Vec<SavedKeyspace>,
    /// The configuration at the start of the backup. Older releases omit and ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) configuration: Option<ManifestConfiguration>,
    /// Sorted by kind, then by key.
    pub(crate) chunks: Vec<ChunkEntry>,
}

/// The kind of data in a chunk. Kinds are backed up in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum DataKind {
    Transactional,
    Raw,
}

/// Describes one chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChunkEntry {
    pub(crate) kind: DataKind,
    #[serde(flatten)]
    pub(crate) digest: ChunkDigest,
    #[serde(default, serialize_with = "write_key", deserialize_with = "read_key")]
    pub(crate) first_key: Vec<u8>,
    #[serde(serialize_with = "write_key", deserialize_with = "read_key")]
    pub(crate) last_key: Vec<u8>,
    /// Length of the longest key, in bytes.
    pub(crate) longest_key: usize,
    pub(crate) keys: u64,
    /// Total size of the keys and values.
    pub(crate) bytes: u64,
    /// Size of the chunk file.
    pub(crate) stored_bytes: u64,
    /// The ETag that a bucket reported for the intact file. Older releases omit and ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) etag: Option<String>,
}

/// The field that manifests of all formats share.
#[derive(Deserialize)]
struct ManifestFormat {
    format: u32,
}

impl BackupManifest {
    pub(crate) fn new(format: BackupFormat, cluster_id: u64, at: Timestamp) -> Self {
        let (timestamp, checkpoint_ms) = (at.as_u64(), at.physical_ms);
        Self {
            format,
            cluster_id,
            timestamp,
            checkpoint_ms,
            finished: None,
            last_recovery: None,
            history_position: None,
            keyspaces: Vec::new(),
            configuration: None,
            chunks: Vec::new(),
        }
    }

    /// Marks an unfinished backup as resumed at `now`.
    pub(crate) fn resumed(self, now: Timestamp) -> Self {
        Self { checkpoint_ms: now.physical_ms, ..self }
    }

    /// Returns the time since the last checkpoint of an unfinished backup.
    pub(crate) fn idle_for(&self, now: Timestamp) -> Duration {
        Duration::from_millis(now.physical_ms.saturating_sub(self.checkpoint_ms))
    }

    /// Returns the snapshot timestamp of the transactional data.
    pub(crate) fn snapshot_ts(&self) -> Timestamp {
        Timestamp::from_u64(self.timestamp)
    }

    /// Returns the backup's name: its time in UTC, such as `20260131T093005.120Z`. Names sort
    /// oldest first.
    pub(crate) fn name(&self) -> String {
        backup_name(self.snapshot_ts().physical_ms)
    }

    pub(crate) fn sum(&self, field: impl Fn(&ChunkEntry) -> u64) -> u64 {
        self.chunks.iter().map(field).fold(0, u64::saturating_add)
    }

    /// Returns the ranges that an unfinished backup still has to read.
    pub(crate) fn remaining_ranges(&self) -> Vec<(DataKind, KeyRange)> {
        let rest = |kind| match self.chunks.last() {
            Some(last) if last.kind > kind => None,
            Some(last) if last.kind == kind => {
                Some((kind, KeyRange::new(quorate_client::only(&last.last_key).end, "")))
            }
            Some(_) | None => Some((kind, KeyRange::default())),
        };
        [DataKind::Transactional, DataKind::Raw].into_iter().filter_map(rest).collect()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        const SERIALIZES: &str = "a manifest always serializes to JSON";
        let cluster_version = self.configuration.as_ref().map_or(0, |it| it.0.cluster_version);
        if !excludes_older_releases(cluster_version) {
            return with_checksum(&serde_json::to_string(self).expect(SERIALIZES));
        }
        let mut fields = serde_json::to_value(self).expect(SERIALIZES);
        fields["chunk_format"] = fields["format"].take();
        fields["format"] = CONFIGURATION_FORMAT.into();
        with_checksum(&fields.to_string())
    }

    /// Parses a manifest file. The error text is phrased to follow the file's name.
    pub(crate) fn decode(file: &[u8]) -> Result<Self, String> {
        let line = verify_checksum(file)?;
        let unreadable = |error| format!("is not a manifest: {error}");
        let ManifestFormat { format } = serde_json::from_slice(line).map_err(unreadable)?;
        let manifest: Self = if format == CONFIGURATION_FORMAT {
            let mut fields: Map<String, Value> =
                serde_json::from_slice(line).map_err(unreadable)?;
            fields["format"] = fields.remove("chunk_format").unwrap_or_default();
            serde_json::from_value(fields.into()).map_err(unreadable)?
        } else {
            BackupFormat::try_from(format)?;
            serde_json::from_slice(line).map_err(unreadable)?
        };
        // Validate the digests, because they are used in file paths.
        match manifest.chunks.iter().all(|chunk| is_hex(chunk.digest.text(), 64)) {
            true => Ok(manifest),
            false => Err("is not a manifest: a chunk name is not a checksum".to_owned()),
        }
    }
}

impl ChunkEntry {
    /// Returns the chunk's path in an unencrypted repository.
    pub(crate) fn path(&self) -> String {
        chunk_path(self.digest.text())
    }
}

/// Returns the name of a backup that starts at this time, in Unix milliseconds.
pub(crate) fn backup_name(physical_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(physical_ms);
    humantime::format_rfc3339_millis(time).to_string().replace(['-', ':'], "")
}

/// Returns the path of the chunk file with this hexadecimal name.
pub(crate) fn chunk_path(name: &str) -> String {
    format!("chunks/{}/{name}", &name[..2])
}

pub(crate) fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns a file that consists of `line` and a line with its checksum.
pub(crate) fn with_checksum(line: &str) -> Vec<u8> {
    let line = format!("{line}\n");
    format!("{line}{}\n", sha256(line.as_bytes())).into()
}

/// Verifies a file written by [`with_checksum`], and returns its first line.
pub(crate) fn verify_checksum(file: &[u8]) -> Result<&[u8], String> {
    let (line, checksum) = file.split_at(file.len().saturating_sub(65));
    match checksum == (sha256(line) + "\n").as_bytes() {
        true => Ok(line),
        false => Err("is damaged: its checksum does not match".to_owned()),
    }
}

/// Returns the SHA-256 in hexadecimal, as `sha256sum` prints it.
pub(crate) fn sha256(bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

fn write_key<S: Serializer>(key: &[u8], to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&key::display(key))
}

fn read_key<'a, D: Deserializer<'a>>(from: D) -> Result<Vec<u8>, D::Error> {
    key::parse(&String::deserialize(from)?).map_err(D::Error::custom)
}
