//! [`Router`]: chooses a handler by the message's kind.
//!
//! A message of an unknown kind is snoozed, because during a deployment a newer worker may know it. Its wait
//! counts from when it was due, so a delayed message gets as long as any other.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use futures_util::future::{BoxFuture, FutureExt, ready};
use tokio::time::Instant;

use crate::{Delivery, HandlerError, Next, Snooze, warnings};

const UNKNOWN_KIND_WAIT: Duration = Duration::from_secs(3600);
const SNOOZE_MIN: Duration = Duration::from_secs(5);
const SNOOZE_MAX: Duration = Duration::from_secs(300);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A handler for each [kind](Delivery::kind) of message on a queue.
///
/// A message of an unknown kind is snoozed for 5 s to 5 min, and its kind is logged as an error once a minute.
/// An hour after it was due, it fails like any other message.
#[derive(Debug, Default)]
#[must_use = "pass `into_handler()` to `Client::work`"]
pub struct Router {
    handlers: HashMap<String, Next>,
    logged_at: Mutex<HashMap<String, Instant>>,
}

impl Router {
    /// A router without handlers.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the handler for `kind`. The empty kind matches messages that have none.
    ///
    /// # Panics
    /// If `kind` has a handler already.
    #[track_caller]
    pub fn on<F, T, E>(mut self, kind: impl Into<String>, handler: F) -> Self
    where
        F: Fn(Delivery) -> T + Send + 'static,
        T: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError>,
    {
        let kind = kind.into();
        assert!(!self.handlers.contains_key(&kind), "the kind {kind:?} has two handlers; remove one");
        self.handlers.insert(kind, Next::handler(handler));
        self
    }

    /// Returns the handler for [`Client::work`](crate::Client::work). Clone it for several queues.
    pub fn into_handler(self) -> impl Fn(Delivery) -> BoxFuture<'static, Result<(), HandlerError>> + Clone {
        let router = Arc::new(self);
        move |job| match router.handlers.get(job.kind()) {
            Some(handler) => handler.clone().run(job).boxed(),
            None => ready(Err(router.unknown_kind(&job))).boxed(),
        }
    }

    fn unknown_kind(&self, job: &Delivery) -> HandlerError {
        let problem = format!("this worker has no handler for the kind {:?}", job.kind());
        let waited = due_at(job).and_then(|due| due.elapsed().ok()).unwrap_or_default();
        if waited > UNKNOWN_KIND_WAIT {
            return format!("{problem}; add one with `Router::on`").into();
        }
        let mut logged_at = self.logged_at.lock().unwrap_or_else(PoisonError::into_inner);
        logged_at.retain(|_, time| time.elapsed() < LOG_INTERVAL);
        if !logged_at.contains_key(job.kind()) {
            logged_at.insert(job.kind().to_owned(), Instant::now());
            warnings::error(&format!(
                "{}: {problem}; its messages wait up to an hour for a worker that has one",
                job.queue()
            ));
        }
        Snooze::new((waited / 10).clamp(SNOOZE_MIN, SNOOZE_MAX)).into()
    }
}

fn due_at(job: &Delivery) -> Option<SystemTime> {
    let message = job.message();
    job.published_at()?.checked_add(message.delay.unwrap_or_default()).max(message.deliver_at)
}
