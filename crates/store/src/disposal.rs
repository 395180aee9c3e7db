//! Disposal: freeing the memory of millions of messages takes longer than anybody should wait.

use std::sync::LazyLock;
use std::sync::mpsc::{self, Sender};
use std::thread;

/// The way to the thread that frees what is large. It lives as long as the process.
static DISPOSER: LazyLock<Sender<Box<dyn Send>>> = LazyLock::new(|| {
    let (sender, large) = mpsc::channel();
    let freeing =
        thread::Builder::new().name("bbq-dispose".into()).spawn(move || large.iter().for_each(drop));
    if let Err(error) = freeing {
        // Without the thread, sending fails and the sender drops the value itself.
        tracing::debug!(%error, "no thread to free memory on");
    }
    sender
});

/// Drops something large on a thread of its own.
pub fn drop_in_background(large: impl Send + 'static) {
    let _ = DISPOSER.send(Box::new(large));
}
