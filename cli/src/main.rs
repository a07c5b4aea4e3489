//! The entry point of `quorate`. All logic is in the `quorate_cli` library.

use std::process::ExitCode;

/// Frees and reuses small blocks across threads at less cost than the system's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    quorate_cli::run()
}
