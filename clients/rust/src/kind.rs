//! [`Kind`]: a type of job, which the code that enqueues and the worker share.
//!
//! Invariant: an invalid option fails at the declaration. The module `limits` fits the options to the queue.

use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use crate::{CallError, Error};

/// The server's limit on a message's kind.
const NAME_BYTES_MAX: usize = 128;

/// A type of job whose argument is an `A`, sent as JSON. Use `()` for a job without an argument.
///
/// ```
/// use std::time::Duration;
///
/// use bbq_client::Kind;
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Welcome {
///     user_id: i64,
/// }
///
/// const WELCOME: Kind<Welcome> = Kind::new("welcome").queue("shop").attempts(5).timeout(Duration::from_secs(30));
/// const DIGEST: Kind<()> = Kind::new("digest").queue("mails");
/// ```
///
/// [`enqueue`](Self::enqueue) publishes a job, and [`Router::handle`](crate::Router::handle) runs it. The worker
/// applies the options, so a change also affects the jobs that already wait. For a name that is known only at run
/// time, use [`String::leak`].
///
/// # Panics
/// Each method panics on an invalid option. In a `const`, that is a compile error:
///
/// ```compile_fail,E0080
/// const NEVER: bbq_client::Kind<()> = bbq_client::Kind::new("never").attempts(0);
/// NEVER.name();
/// ```
#[must_use]
pub struct Kind<A> {
    pub(crate) options: Options,
    argument: PhantomData<fn(A) -> A>,
}

/// A [`Kind`] without the type of its argument.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    pub(crate) name: &'static str,
    pub(crate) queue: &'static str,
    pub(crate) attempts: Option<u32>,
    pub(crate) backoff: Option<Backoff>,
    pub(crate) timeout: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    initial: Duration,
    multiplier: f64,
    max: Duration,
}

impl<A> Kind<A> {
    /// Declares a kind. `name` is the `kind` of its messages: 1 to 128 bytes, without control characters.
    #[track_caller]
    pub const fn new(name: &'static str) -> Self {
        assert!(
            !name.is_empty() && name.len() <= NAME_BYTES_MAX && !has_control_character(name),
            "the name of a kind must have 1 to 128 bytes, and no control characters"
        );
        let options = Options { name, queue: "", attempts: None, backoff: None, timeout: None };
        Self { options, argument: PhantomData }
    }

    /// Sets the queue of the kind's jobs. No other application on the server may use it.
    ///
    /// [`enqueue`](Self::enqueue) and [`Router::work`](crate::Router::work) fail without it, because applications
    /// would share a default, and run each other's jobs.
    #[track_caller]
    pub const fn queue(mut self, queue: &'static str) -> Self {
        assert!(!queue.is_empty(), "the queue of a kind must not be empty");
        self.options.queue = queue;
        self
    }

    /// Sets how many attempts a job gets, including the first and the crashes that the server counts: 1 to the
    /// queue's `max_attempts`, which is the default. If the queue has a circuit breaker, the last attempt is
    /// repeated until another job of the kind has succeeded.
    #[track_caller]
    pub const fn attempts(mut self, attempts: u32) -> Self {
        assert!(attempts > 0, "a kind needs at least 1 attempt; leave `attempts` out for the queue's");
        self.options.attempts = Some(attempts);
        self
    }

    /// Sets the delay before the first retry, its growth factor (1 to 1,000), and the longest delay. Jitter adds
    /// up to half, within `max`. The default is the queue's `retry_backoff`.
    #[track_caller]
    pub const fn backoff(mut self, initial: Duration, multiplier: f64, max: Duration) -> Self {
        assert!(multiplier >= 1.0 && multiplier <= 1000.0, "the multiplier of a backoff must be 1 to 1,000");
        assert!(
            initial.as_nanos() <= max.as_nanos(),
            "the `max` of a backoff must be at least its `initial`"
        );
        self.options.backoff = Some(Backoff { initial, multiplier, max });
        self
    }

    /// Limits the time of an attempt: at most the queue's `processing_timeout`. There is no limit by default.
    ///
    /// At the timeout, the handler's future is dropped and [`Delivery::lost`](crate::Delivery::lost) is cancelled.
    /// The attempt fails with [`JobTimeout`](crate::JobTimeout) once the `Delivery` is dropped, or 30 s later at
    /// most. Spawned code that holds the `Delivery` even longer keeps its slot, as after a lost lease, and this
    /// worker snoozes the retry meanwhile.
    ///
    /// A future can be dropped only at an `.await`, so put blocking code in `spawn_blocking`.
    #[track_caller]
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        assert!(!timeout.is_zero(), "the timeout of a kind must be positive; leave it out for no limit");
        self.options.timeout = Some(timeout);
        self
    }

    /// The `kind` of its messages.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        self.options.name
    }

    /// The queue of its jobs; empty if none is set.
    #[must_use]
    pub const fn queue_name(&self) -> &'static str {
        self.options.queue
    }
}

// `derive` would require these traits of `A`.
impl<A> Copy for Kind<A> {}

impl<A> Clone for Kind<A> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<A> fmt::Debug for Kind<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Kind").field(&self.options).finish()
    }
}

/// Finds only those of ASCII, because `str::chars` is not `const`. The server refuses the others.
const fn has_control_character(text: &str) -> bool {
    let mut rest = text.as_bytes();
    while let [first, others @ ..] = rest {
        if first.is_ascii_control() {
            return true;
        }
        rest = others;
    }
    false
}

impl Options {
    pub(crate) fn check_has_queue(&self) -> Result<(), Error> {
        if !self.queue.is_empty() {
            return Ok(());
        }
        Err(Error::InvalidArgument(CallError::unprocessed(format!(
            "the kind {:?} has no queue; name one that no other application uses, as in `.queue(\"shop\")`",
            self.name
        ))))
    }
}

impl Backoff {
    /// The delay after `attempt`, by the server's formula.
    pub(crate) fn delay_after(&self, attempt: u32) -> Duration {
        // Without the bound on the exponent, an `initial` of zero would be multiplied by infinity.
        let growth = self.multiplier.powf(attempt.saturating_sub(1).min(100).into());
        let seconds = self.initial.as_secs_f64() * growth * rand::random_range(1.0..1.5);
        Duration::try_from_secs_f64(seconds).unwrap_or(self.max).min(self.max)
    }
}
