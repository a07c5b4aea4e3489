//! Signal handling, confirmation prompts and terminal restoration.

use std::env;
use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use crossterm::{cursor, event, execute, style, terminal};
use tokio::io::{Interest, unix::AsyncFd};
use tokio::signal::unix::{SignalKind, signal};

use crate::exit::{CliFailure, CliResult};

/// Ctrl-C.
pub(crate) const INTERRUPT: &[SignalKind] = &[SignalKind::interrupt()];
/// The signals sent by a service manager or a closing terminal.
pub(crate) const TERMINATE: &[SignalKind] =
    &[SignalKind::terminate(), SignalKind::hangup(), SignalKind::quit()];

/// Whether the alternate screen is shown. Static, because a panic aborts without running
/// destructors.
static ALTERNATE: AtomicBool = AtomicBool::new(false);

/// Returns a future that resolves at one of these signals. The handlers are installed immediately,
/// so that a signal that arrives before the first poll still leads to cleanup.
///
/// SIGHUP stays ignored if the process was started that way, as by `nohup`.
pub(crate) fn wait_for_signal(kinds: &[SignalKind]) -> CliResult<impl Future<Output = ()> + use<>> {
    let ignores_hangup = current_handler(libc::SIGHUP) == libc::SIG_IGN;
    let kinds = kinds.iter().filter(|kind| !(ignores_hangup && **kind == SignalKind::hangup()));
    let signals: io::Result<Vec<_>> = kinds.copied().map(signal).collect();
    let mut signals = signals
        .map_err(|error| CliFailure::error(format!("cannot install signal handlers: {error}")))?;
    Ok(std::future::poll_fn(move |context| {
        let received = signals.iter_mut().any(|signal| signal.poll_recv(context).is_ready());
        if received { Poll::Ready(()) } else { Poll::Pending }
    }))
}

/// Returns what this process does at `signal`: `SIG_DFL`, `SIG_IGN` or the address of a handler.
/// May be called in a signal handler.
pub fn current_handler(signal: libc::c_int) -> libc::sighandler_t {
    let mut action = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: the call only writes to `action`, for which all zeros are a valid value too.
    unsafe {
        libc::sigaction(signal, std::ptr::null(), action.as_mut_ptr());
        action.assume_init().sa_sigaction
    }
}

/// Returns a future that completes at the first signal that asks a command to exit.
pub fn exit_signal() -> CliResult<impl Future<Output = ()>> {
    wait_for_signal(&[INTERRUPT, TERMINATE].concat())
}

/// Runs blocking terminal or pipe IO on another thread, so that signals and RPCs are still handled.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> CliResult<T> {
    tokio::task::spawn_blocking(work).await.map_err(|error| CliFailure::error(error.to_string()))
}

/// Returns whether stdin and stdout are a terminal that supports cursor movement.
pub(crate) fn is_interactive() -> bool {
    let dumb = env::var_os("TERM").is_some_and(|name| name == "dumb");
    io::stdin().is_terminal() && io::stdout().is_terminal() && !dumb
}

/// Returns whether a user can see and answer the question of [`confirm`].
pub(crate) fn can_confirm() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks a question on the terminal, and returns whether the answer is `y` or `yes`.
pub(crate) async fn confirm(question: &str) -> CliResult<bool> {
    let answer: io::Result<Vec<u8>> = async {
        write!(io::stderr(), "{question} [y/N] ")?;
        // A blocking read would survive Ctrl-C in `quorate kv shell`, and consume the next command.
        // SAFETY: this process never closes or replaces its stdin.
        let stdin = unsafe { AsyncFd::register_with_interest(io::stdin(), Interest::READABLE) }?;
        let _ready = stdin.readable().await?;
        // A terminal returns one line per read, of at most this size.
        let mut line = [0; 4096];
        let length = io::stdin().read(&mut line)?;
        Ok(line[..length].trim_ascii().to_ascii_lowercase())
    }
    .await;
    let answer =
        answer.map_err(|error| CliFailure::error(format!("cannot read the answer: {error}")))?;
    Ok(matches!(&answer[..], b"y" | b"yes"))
}

/// Fails unless the user agrees on the terminal to an effect, such as `removes 2 rules`.
pub(crate) async fn require_consent(effect: &str) -> CliResult {
    if !can_confirm() {
        return Err(CliFailure::error(format!("this {effect}; add --yes to confirm")));
    }
    let agreed = confirm(&format!("This {effect}. Continue?")).await?;
    agreed.then_some(()).ok_or_else(|| CliFailure::error("nothing was changed"))
}

/// Returns false if `NO_COLOR` is set and not empty.
pub(crate) fn has_colours() -> bool {
    env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Converts a terminal error into the command's failure.
pub(crate) fn failure(error: io::Error) -> CliFailure {
    CliFailure::error(format!(
        "the terminal cannot be used: {error}; set TERM=dumb for plain output"
    ))
}

/// Restores the terminal when dropped.
pub(crate) struct TerminalGuard;

impl TerminalGuard {
    /// Switches to the alternate screen and raw mode.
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

/// Undoes this process's changes to the terminal, if any. Ignores errors, because a closed terminal
/// needs no restoring.
pub fn restore() {
    if ALTERNATE.swap(false, Ordering::Relaxed) {
        let _ = execute!(io::stdout(), terminal::LeaveAlternateScreen);
    }
    if terminal::is_raw_mode_enabled().unwrap_or(false) {
        let _ =
            execute!(io::stdout(), event::DisableBracketedPaste, style::ResetColor, cursor::Show);
        let _ = terminal::disable_raw_mode();
    }
}
