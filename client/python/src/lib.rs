//! `quorate._native`, which connects the Python package to the SDK's public API.
//!
//! Every call that waits returns a [`source::Source`], which Python polls. So tokio's threads never
//! touch the interpreter, and signal handlers and transaction functions run outside Rust's frames.
//! Routing and retries are deliberately absent: the SDK does both.

mod client;
mod connection;
mod failure;
mod log;
mod outage;
mod runtime;
mod source;
mod streams;
mod transaction;
mod value;
mod view;
mod wakeup;

use pyo3::prelude::*;

// The GIL keeps a runtime from closing while another thread polls one of its streams.
#[pymodule(gil_used = true)]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    log::install();
    module.add_function(wrap_pyfunction!(failure::register_exceptions, module)?)?;
    module.add("VERSION", env!("CARGO_PKG_VERSION"))?;
    module.add_class::<client::Client>()?;
    module.add_class::<source::Source>()?;
    module.add_class::<transaction::AtomicWrite>()?;
    module.add_class::<transaction::CommitTracker>()?;
    module.add_class::<transaction::Transaction>()?;
    module.add_class::<wakeup::Notifier>()
}
