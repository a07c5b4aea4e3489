//! The storage engine: the same scripts and the same random steps on both implementations, then
//! what only a disk, or only a simulated crash, can do.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod compression;
mod damage;
mod damage_model;
mod disk;
mod formats;
mod lost_files;
mod memory;
mod properties;
mod reclaim;
mod scripts;
mod subject;
