//! The interface through which a process reports cluster events, such as a changed setting or a
//! reloaded certificate.

use quorate_proto::wire::placement::incident::Level;

/// Receives the cluster events of this process.
pub trait EventSink: Send + Sync {
    /// Logs `text` and reports it as a cluster event, prefixed with this process's name.
    fn record_event(&self, level: Level, kind: &str, text: String);
}
