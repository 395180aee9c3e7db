//! Reports the work that a background task still owed when the runtime dropped it.
//!
//! Rust has no exit hook that could finish that work: when `main` returns, the runtime and its connections
//! are gone. The loss is written to standard error, because a `tracing` subscriber may be gone as well.

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Counts the messages or settlements that a task has accepted and not yet completed. Clones share the count.
#[derive(Clone, Default)]
pub(crate) struct Unsent(Arc<AtomicUsize>);

/// Owned by the task. If it is dropped while the count is above zero, it reports the count.
pub(crate) struct ReportOnDrop {
    unsent: Unsent,
    description: String,
}

impl Unsent {
    pub(crate) fn add(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn complete(&self, count: usize) {
        self.0.fetch_sub(count, Ordering::Relaxed);
    }

    /// `description` precedes the count in the report.
    pub(crate) fn report_on_drop(&self, description: String) -> ReportOnDrop {
        ReportOnDrop { unsent: self.clone(), description }
    }
}

impl ReportOnDrop {
    pub(crate) fn unsent(&self) -> &Unsent {
        &self.unsent
    }
}

impl Drop for ReportOnDrop {
    fn drop(&mut self) {
        let count = self.unsent.0.load(Ordering::Relaxed);
        if count > 0 {
            print(&format!("{}: {count}; await `Client::close` before the runtime ends", self.description));
        }
    }
}

/// Logs a warning, or writes it to standard error if no `tracing` subscriber is installed.
pub(crate) fn warn(text: &str) {
    if has_subscriber() {
        tracing::warn!("{text}");
    } else {
        print(text);
    }
}

pub(crate) fn has_subscriber() -> bool {
    !tracing::dispatcher::get_default(tracing::Dispatch::is::<tracing::subscriber::NoSubscriber>)
}

/// Unlike `eprintln!`, this does not panic if standard error is closed.
pub(crate) fn print(text: &str) {
    let _ = writeln!(std::io::stderr(), "bbq: {text}");
}
