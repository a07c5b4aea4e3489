//! Lets signals end the program when it is the first process of a container.
//!
//! Linux drops a signal to process 1 unless that has a handler for it. Only servers and a few
//! commands install handlers, and a server does so only after it has opened its data. Until then,
//! `docker stop`, Ctrl-C and the deletion of a pod would have no effect.

use libc::{SIG_DFL, SIGHUP, SIGINT, SIGQUIT, SIGTERM, c_int, sighandler_t};
use quorate_commands::terminal::current_handler;

/// In process 1, makes the signals that ask a process to exit work as in any other process.
pub(crate) fn restore_default_signals() {
    if std::process::id() != 1 {
        return;
    }
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM] {
        if current_handler(signal) == SIG_DFL {
            // SAFETY: the handler makes only calls that are allowed in a signal handler.
            unsafe { libc::signal(signal, own_handler()) };
        }
    }
}

/// Exits with the code that a shell reports for a process that `signal` has ended.
extern "C" fn exit_unless_handled(signal: c_int) {
    // Tokio's handler calls the one that it has replaced. The command then decides when to exit.
    if current_handler(signal) == own_handler() {
        // SAFETY: the call accesses no memory and does not return.
        unsafe { libc::_exit(128 + signal) }
    }
}

// Not inlined, because each copy of this code could see another address of the function.
#[inline(never)]
fn own_handler() -> sighandler_t {
    exit_unless_handled as *const () as sighandler_t
}
