//! What commands share that run until they are told to end: signals, and a terminal that is left as it
//! was found.

use std::env;
use std::io::{self, IsTerminal as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use crossterm::{cursor, event, execute, style, terminal};
use tokio::signal::unix::{SignalKind, signal};

use crate::exit::{CliFailure, CliResult};

/// Ctrl-C.
pub(crate) const INTERRUPT: &[SignalKind] = &[SignalKind::interrupt()];
/// A service manager, or a terminal that closes.
pub(crate) const TERMINATE: &[SignalKind] =
    &[SignalKind::terminate(), SignalKind::hangup(), SignalKind::quit()];

/// Whether the alternate screen is shown. Static, because a panic aborts and drops nothing.
static ALTERNATE: AtomicBool = AtomicBool::new(false);

/// Resolves at one of these signals. Counts from the call, so that a signal finds somebody who cleans
/// up whenever it comes.
pub(crate) fn signalled(kinds: &[SignalKind]) -> CliResult<impl Future<Output = ()> + use<>> {
    let signals: io::Result<Vec<_>> = kinds.iter().copied().map(signal).collect();
    let mut signals =
        signals.map_err(|error| CliFailure::error(format!("signals cannot be heard: {error}")))?;
    Ok(std::future::poll_fn(move |context| {
        let heard = signals.iter_mut().any(|signal| signal.poll_recv(context).is_ready());
        if heard { Poll::Ready(()) } else { Poll::Pending }
    }))
}

/// [`signalled`] with any signal that asks a command to end.
pub(crate) fn told_to_end() -> CliResult<impl Future<Output = ()>> {
    signalled(&[INTERRUPT, TERMINATE].concat())
}

/// Waits for a terminal or a pipe in another thread, so that signals and the cluster are still heard.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> CliResult<T> {
    tokio::task::spawn_blocking(work).await.map_err(|error| CliFailure::error(error.to_string()))
}

/// True where stdin and stdout are a terminal that can move its cursor.
pub(crate) fn is_interactive() -> bool {
    let dumb = env::var_os("TERM").is_some_and(|name| name == "dumb");
    io::stdin().is_terminal() && io::stdout().is_terminal() && !dumb
}

/// False where `NO_COLOR` is set.
pub(crate) fn has_colours() -> bool {
    env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// What an error of the terminal means.
pub(crate) fn failure(error: io::Error) -> CliFailure {
    CliFailure::error(format!("the terminal cannot be used: {error}; TERM=dumb does without it"))
}

/// Restores the terminal when dropped.
pub(crate) struct TerminalGuard;

impl TerminalGuard {
    /// Takes the whole window, and keys as they are pressed.
    pub(crate) fn full_screen() -> io::Result<Self> {
        terminal::enable_raw_mode()?;
        let guard = Self;
        ALTERNATE.store(true, Ordering::Relaxed);
        execute!(io::stdout(), terminal::EnterAlternateScreen, cursor::Hide)?;
        Ok(guard)
    }
}

impl Drop for TerminalGuard {
    fn drop(&mut self) {
        restore();
    }
}

/// Undoes what this process did to the terminal, if anything. One that is gone needs nothing, so errors
/// do not count.
pub(crate) fn restore() {
    if ALTERNATE.swap(false, Ordering::Relaxed) {
        let _ = execute!(io::stdout(), terminal::LeaveAlternateScreen);
    }
    if terminal::is_raw_mode_enabled().unwrap_or(false) {
        let _ =
            execute!(io::stdout(), event::DisableBracketedPaste, style::ResetColor, cursor::Show);
        let _ = terminal::disable_raw_mode();
    }
}
