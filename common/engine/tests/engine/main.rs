//! Storage engine tests: the same scripts and random steps on both implementations, plus tests that
//! need a real disk or a simulated crash.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod blobs;
mod compression;
mod damage;
mod damage_model;
mod disk;
mod expendable;
mod formats;
mod full_disk;
mod ingest;
mod lost_files;
mod memory;
mod properties;
mod readahead;
mod reclaim;
mod scripts;
mod subject;
mod torn_logs;
