//! Refuses to build for macOS with a RocksDB whose syncs are not durable.
//!
//! There, `fsync` leaves data in the drive's cache, and RocksDB uses `F_FULLFSYNC` only if it was
//! compiled with `HAVE_FULLFSYNC`. `.cargo/config.toml` defines that, but does not apply to
//! `cargo install --git`, to other workspaces or to a prebuilt library. This script therefore
//! inspects the library itself. Rust's `sync_all` and `sync_data` always use `F_FULLFSYNC`.

use std::path::PathBuf;
use std::{env, fs};

/// Part of the error messages that RocksDB's `env/io_posix.cc` has only with `HAVE_FULLFSYNC`.
/// It ends at their 16th byte, because GCC splits a copied string into constants of that size.
const FULL_SYNC_MESSAGE: &str = "while fcntl(F_FU";

fn main() {
    // Cargo also reruns this script after that of librocksdb-sys, which watches the variables.
    println!("cargo::rerun-if-changed=build.rs");
    if !env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "macos") {
        return;
    }
    let library = linked_library();
    let path = library.display();
    println!("cargo::rerun-if-changed={path}");
    match fs::read(&library) {
        Ok(bytes) if String::from_utf8_lossy(&bytes).contains(FULL_SYNC_MESSAGE) => {}
        Ok(_) => println!(
            "cargo::error={path} was compiled without HAVE_FULLFSYNC, so a power cut could lose \
             acknowledged writes; build again with CXXFLAGS=-DHAVE_FULLFSYNC and without \
             ROCKSDB_LIB_DIR"
        ),
        Err(error) => println!("cargo::error=cannot check {path} for HAVE_FULLFSYNC: {error}"),
    }
}

/// Returns the library that the build script of librocksdb-sys has selected.
fn linked_library() -> PathBuf {
    let must_compile = env::var("ROCKSDB_COMPILE")
        .is_ok_and(|value| value == "1" || value.eq_ignore_ascii_case("true"));
    let dir = env::var_os("ROCKSDB_LIB_DIR")
        .filter(|_| !must_compile)
        .or_else(|| env::var_os("DEP_ROCKSDB_OUT_DIR"))
        .map(PathBuf::from)
        .expect("librocksdb-sys exports its output directory");
    let shared = dir.join("librocksdb.dylib");
    if env::var_os("ROCKSDB_STATIC").is_none() && shared.exists() {
        shared
    } else {
        dir.join("librocksdb.a")
    }
}
