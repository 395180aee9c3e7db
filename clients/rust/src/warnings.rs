//! Warnings about lost work, which must be seen even if the application has no `tracing` subscriber.
//!
//! Invariant: text from a message or an error cannot control a terminal, or begin a line of the log.

use std::fmt::Write as _;
use std::io::Write as _;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::Either;
use tracing::instrument::WithSubscriber as _;

/// Counts the messages or settlements that were accepted and not yet completed, and reports those that are
/// left when it is dropped.
///
/// Rust has no exit hook that could finish that work: when `main` returns, the runtime and its connections
/// are gone. The report goes to standard error, because a `tracing` subscriber may be gone as well.
pub(crate) struct Unsent {
    count: AtomicUsize,
    description: String,
}

impl Unsent {
    /// `description` precedes the count in the report.
    pub(crate) fn new(description: String) -> Self {
        Self { count: AtomicUsize::new(0), description }
    }

    pub(crate) fn add(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn complete(&self) {
        self.count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        let count = *self.count.get_mut();
        if count > 0 {
            print(&format!("{}: {count}; await `Client::close` before the runtime ends", self.description));
        }
    }
}

/// Logs a warning, or writes it to standard error if no `tracing` subscriber is installed.
pub(crate) fn warn(text: &str) {
    let text = &escape(text);
    if has_subscriber() {
        tracing::warn!("{text}");
    } else {
        print(text);
    }
}

/// Like [`warn`], for an error.
pub(crate) fn error(text: &str) {
    let text = &escape(text);
    if has_subscriber() {
        tracing::error!("{text}");
    } else {
        print(text);
    }
}

/// Like [`warn`], about one delivery.
pub(crate) fn warn_about(queue: &str, sequence: u64, kind: &str, attempt: u32, text: &str) {
    let text = &escape(text);
    if has_subscriber() {
        let kind = (!kind.is_empty()).then_some(kind);
        tracing::warn!(queue, sequence, kind, attempt, "{text}");
    } else {
        print(&format!("queue {queue}, {}, attempt {attempt}: {text}", label(sequence, kind)));
    }
}

/// Replaces control characters except the tab, the separators of lines and paragraphs, and the overrides of text
/// direction by JSON's escapes.
pub(crate) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' => escaped.push_str("\\n"),
            '\0'..='\x08'
            | '\x0b'..='\x1f'
            | '\x7f'..='\u{9f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2066}'..='\u{2069}' => {
                _ = write!(escaped, "\\u{:04x}", u32::from(character));
            }
            _ => escaped.push(character),
        }
    }
    escaped
}

/// Names a message in a log line: `message 7`, or `message 7 [send_invoice]` if it has a kind.
pub(crate) fn label(sequence: u64, kind: &str) -> String {
    if kind.is_empty() { format!("message {sequence}") } else { format!("message {sequence} [{kind}]") }
}

/// Makes a task that is about to be spawned log to the caller's subscriber, which may be a scoped one.
pub(crate) fn keep_subscriber<F: Future>(task: F) -> impl Future<Output = F::Output> {
    if has_subscriber() {
        Either::Left(task.with_current_subscriber())
    } else {
        // The application may still install a global subscriber.
        Either::Right(task)
    }
}

pub(crate) fn has_subscriber() -> bool {
    !tracing::dispatcher::get_default(tracing::Dispatch::is::<tracing::subscriber::NoSubscriber>)
}

/// Unlike `eprintln!`, this does not panic if standard error is closed.
pub(crate) fn print(text: &str) {
    let _ = writeln!(std::io::stderr(), "bbq: {text}");
}
