//! The entry point of `quorate`. All logic is in the `quorate_cli` library.

/// mimalloc is faster than the system allocator for small blocks that another thread frees.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() {
    quorate_commands::exit::exit_process(quorate_cli::run())
}
