//! Keeps the application's finalizers out of Rust's frames.
//!
//! Before Python 3.12, an allocation can start the garbage collector. If a finalizer then releases
//! the GIL while the interpreter exits, its thread is unwound by force, which aborts the process.
#![allow(unsafe_code)]

use pyo3::{Python, ffi};

/// Runs `create`, which must keep the GIL, with the garbage collector off.
pub(crate) fn paused<T>(_: Python<'_>, create: impl FnOnce() -> T) -> T {
    // SAFETY: The token proves that this thread holds the GIL.
    let was_enabled = unsafe { ffi::PyGC_Disable() } != 0;
    let value = create();
    if was_enabled {
        // SAFETY: As above.
        unsafe { ffi::PyGC_Enable() };
    }
    value
}
