//! Gives lines on stderr their priority if systemd's journal reads them; see sd-daemon(3).

use std::fs::File;
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::sync::LazyLock;
use std::{env, io};

use tracing::Level;

/// Whether stderr is the journal. The variable alone does not show that: a child process inherits it
/// even if its stderr is redirected.
static IS_STDERR: LazyLock<bool> = LazyLock::new(|| {
    env::var("JOURNAL_STREAM").is_ok_and(|journal| {
        let stderr = io::stderr().as_fd().try_clone_to_owned().map(File::from);
        let found = stderr.and_then(|file| file.metadata());
        found.is_ok_and(|it| journal == format!("{}:{}", it.dev(), it.ino()))
    })
});

/// Returns `text` as it is to be written to stderr.
pub(crate) fn with_priority(level: Level, text: &[u8]) -> Vec<u8> {
    let prefix: &[u8] = match level {
        _ if !*IS_STDERR => return text.to_vec(),
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        _ => b"<7>",
    };
    text.split_inclusive(|byte| *byte == b'\n').flat_map(|line| [prefix, line].concat()).collect()
}
