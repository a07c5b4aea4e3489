//! The entry point of `quorate`. All logic is in the `quorate_cli` library.

/// mimalloc is faster than the system allocator for small blocks that another thread frees.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Replaces macOS's `fsync`, which leaves data in the drive's cache.
///
/// RocksDB calls it if it was compiled without `HAVE_FULLFSYNC`, as in an installation from git,
/// which ignores `.cargo/config.toml`. Rust's own syncs always use `F_FULLFSYNC`.
#[cfg(target_os = "macos")]
#[unsafe(no_mangle)]
extern "C" fn fsync(descriptor: libc::c_int) -> libc::c_int {
    // SAFETY: this command takes no pointer, and an invalid descriptor only makes it fail.
    unsafe { libc::fcntl(descriptor, libc::F_FULLFSYNC) }
}

fn main() {
    quorate_commands::exit::exit_process(quorate_cli::run())
}
