//! The build script of every package that links both mimalloc and RocksDB.
//!
//! mimalloc replaces `malloc` and the C++ allocation operators (`docs/design/engine.md#memory`).
//! The prebuilt RocksDB includes libstdc++, which defines those operators too. The linker may pick
//! either definition, because libstdc++'s operators call `malloc` and `free`.

pub(crate) fn main() {
    println!("cargo:rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if std::env::var("TARGET").is_ok_and(|target| target.contains("linux-gnu")) {
        println!("cargo:rustc-link-arg=-Wl,-z,muldefs");
    }
}
