//! Whether this process has the setting `require_encryption`, which its store reports.
//!
//! The program checks the setting before it starts a server, so no server's configuration has it.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_REQUIRED: AtomicBool = AtomicBool::new(false);

/// Records the setting.
pub fn set_required(is_required: bool) {
    IS_REQUIRED.store(is_required, Ordering::Relaxed);
}

/// Returns the setting.
pub fn is_required() -> bool {
    IS_REQUIRED.load(Ordering::Relaxed)
}
