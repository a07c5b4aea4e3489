//! The panic hook, which prints a one-line message and aborts the process.
//!
//! A panic means that an internal invariant was violated. Continuing could damage data, so the
//! process stops; on restart it recovers from its durable log.

use quorate_commands::exit::CliFailure;
use quorate_commands::{logging, output};

/// Replaces the default hook, which would print a stack trace.
pub(crate) fn install() {
    std::panic::set_hook(Box::new(|info| {
        quorate_commands::terminal::restore();
        let payload = info.payload();
        let message = payload
            .downcast_ref::<&str>()
            .copied()
            .or_else(|| payload.downcast_ref::<String>().map(String::as_str))
            .unwrap_or("no description");
        let location = info.location().map_or_else(String::new, |location| {
            format!(" at {}:{}", location.file(), location.line())
        });
        let failure = CliFailure::error(format!(
            "aborting on a broken promise (internal invariant violated: {}{location}); no acknowledged \
             data is lost: start it again, and report this line as a bug",
            message.replace('\n', " ")
        ));
        logging::finish(move || output::report_failure(&failure));
        std::process::abort();
    }));
}
