//! [`Panic`]: turns a handler's panic into an error that knows where it happened.
//!
//! The stack is gone by the time that a panic is caught, so a panic hook records it. The hook is installed
//! once, acts only on a thread that is running a handler, and always calls the hook that it replaced. If the
//! application replaces it in turn, panics are still caught, but have no stack.

use std::any::Any;
use std::backtrace::Backtrace;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::task::Poll;

/// The error of a handler or middleware that panicked. Middleware can test for it with `error.is::<Panic>()`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("panic: {message}")]
pub struct Panic {
    message: String,
    location: Option<String>,
    backtrace: String,
}

impl Panic {
    /// The message that was given to `panic!`.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Where it panicked, as `FILE:LINE:COLUMN`, if that is known.
    #[must_use]
    pub fn location(&self) -> Option<&str> {
        self.location.as_deref()
    }

    /// The stack as [`Backtrace`] prints it, whatever `RUST_BACKTRACE` says. Empty if it is not known.
    #[must_use]
    pub fn backtrace(&self) -> &str {
        &self.backtrace
    }
}

/// The panic hook's record of one panic.
struct Origin {
    location: Option<String>,
    backtrace: Backtrace,
}

thread_local! {
    /// Whether this thread is inside [`catch`].
    static IS_CATCHING: Cell<bool> = const { Cell::new(false) };
    static LAST_ORIGIN: Cell<Option<Origin>> = const { Cell::new(None) };
}

/// A caught panic whose stack has no names yet.
pub(crate) struct Caught {
    message: String,
    origin: Option<Origin>,
}

impl Caught {
    pub(crate) async fn resolve(self) -> Panic {
        let Self { message, origin } = self;
        let Some(Origin { location, backtrace }) = origin else {
            return Panic { message, location: None, backtrace: String::new() };
        };
        // Reading the debug information of a large program takes long enough to delay lease extensions.
        let backtrace = tokio::task::spawn_blocking(move || backtrace.to_string()).await.unwrap_or_default();
        Panic { message, location, backtrace }
    }
}

/// Runs the application's code, and catches its panic.
pub(crate) fn catch<T>(work: impl FnOnce() -> T) -> Result<T, Caught> {
    install_hook();
    let was_catching = IS_CATCHING.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    IS_CATCHING.set(was_catching);
    let origin = LAST_ORIGIN.take();
    result.map_err(|payload| Caught { message: message_of(payload), origin })
}

/// Awaits the application's future, and catches its panic.
pub(crate) async fn catch_future<T>(mut future: impl Future<Output = T> + Unpin) -> Result<T, Caught> {
    std::future::poll_fn(move |cx| match catch(|| std::pin::Pin::new(&mut future).poll(cx)) {
        Ok(poll) => poll.map(Ok),
        Err(caught) => Poll::Ready(Err(caught)),
    })
    .await
}

fn install_hook() {
    static INSTALLED: Once = Once::new();
    // A panicking thread may not change the hook.
    if std::thread::panicking() {
        return;
    }
    INSTALLED.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if IS_CATCHING.get() {
                let location = info.location().map(ToString::to_string);
                LAST_ORIGIN.set(Some(Origin { location, backtrace: Backtrace::force_capture() }));
            }
            previous(info);
        }));
    });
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
