//! [`Panic`]: turns the panic of a handler, or of one of the client's tasks, into an error.
//!
//! Only the message survives unwinding. The process's panic hook reports the location and the stack.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::task::Poll;

/// The error of a handler or middleware that panicked. Middleware can test for it with `error.is::<Panic>()`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("panic: {message}")]
pub struct Panic {
    message: String,
}

impl Panic {
    /// The message that was given to `panic!`.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.message
    }
}

/// Runs the application's code, and catches its panic.
///
/// A failure's report ends at this function's frame. Inlined and without debug information, the frame would vanish.
#[inline(never)]
pub(crate) fn catch<T>(work: impl FnOnce() -> T) -> Result<T, Panic> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|payload| Panic { message: message_of(payload) })
}

/// Drops a value of the application, whose `Drop` may panic.
pub(crate) fn discard<T>(value: T) {
    let _ = catch(|| drop(value));
}

/// Awaits a future, and catches its panic.
pub(crate) async fn catch_future<T>(mut future: impl Future<Output = T> + Unpin) -> Result<T, Panic> {
    std::future::poll_fn(move |cx| match catch(|| std::pin::Pin::new(&mut future).poll(cx)) {
        Ok(poll) => poll.map(Ok),
        Err(panic) => Poll::Ready(Err(panic)),
    })
    .await
}

fn message_of(payload: Box<dyn Any + Send>) -> String {
    let text = payload.downcast_ref::<&str>().copied();
    let text = text.or(payload.downcast_ref::<String>().map(String::as_str));
    let message = text.unwrap_or("a value that is not a string").to_owned();
    // Dropping the payload may panic with another such payload.
    if let Err(payload) = catch_unwind(AssertUnwindSafe(|| drop(payload))) {
        std::mem::forget(payload);
    }
    message
}
