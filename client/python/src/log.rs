//! Collects the SDK's `tracing` events, which a waiting Python thread passes to `logging`.
//!
//! Each runtime has its own queue, because a fork could inherit a process-wide one locked.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt::{self, Write as _};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::runtime::lock;

/// Maximum queued records. Beyond it, the oldest of the lowest level is dropped.
const MAX_RECORDS: usize = 1_000;

/// The level in `logging`, the seconds since the Unix epoch, and the message.
pub(crate) type Record = (u8, f64, String);

#[derive(Default)]
pub(crate) struct Log(Mutex<VecDeque<Record>>);

thread_local! {
    static CURRENT: RefCell<Option<Arc<Log>>> = const { RefCell::new(None) };
}

/// Starts to collect events. A second call has no effect.
pub(crate) fn install() {
    let _ = tracing::subscriber::set_global_default(Collector);
}

impl Log {
    /// Makes this log receive the later events of this thread.
    pub(crate) fn attach(self: &Arc<Self>) {
        CURRENT.set(Some(Arc::clone(self)));
    }

    pub(crate) fn take(&self) -> Vec<Record> {
        lock(&self.0).drain(..).collect()
    }

    fn push(&self, record: Record) {
        let mut records = lock(&self.0);
        if records.len() == MAX_RECORDS {
            let oldest_debug = records.iter().position(|it| it.0 == python_level(Level::DEBUG));
            records.remove(oldest_debug.unwrap_or(0));
        }
        records.push_back(record);
    }
}

fn python_level(level: Level) -> u8 {
    match level {
        Level::ERROR => 40,
        Level::WARN => 30,
        Level::INFO => 20,
        _ => 10,
    }
}

struct Collector;

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
            && *metadata.level() <= Level::DEBUG
            && metadata.target().starts_with("quorate")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::DEBUG)
    }

    fn event(&self, event: &Event<'_>) {
        let Ok(Some(log)) = CURRENT.try_with(|log| log.borrow().clone()) else { return };
        let mut message = String::new();
        // The message is an event's first field.
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let _ = match field.name() {
                "message" => write!(message, "{value:?}"),
                name => write!(message, " {name}={value:?}"),
            };
        });
        let time = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
        log.push((python_level(*event.metadata().level()), time, message));
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
