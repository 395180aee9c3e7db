//! [`Enqueue`]: publishes a job of a [`Kind`].
//!
//! Invariant: a kind's queue is created with default settings if it is missing, and is never changed.

use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use serde::Serialize;
use tokio::time::Instant;

use crate::message::random_job_id;
use crate::{Client, Error, Kind, Message, Published, call};

/// A job with its options, created by [`Kind::enqueue`]. Awaiting it publishes the job.
#[must_use = "the job is not published until this is awaited"]
pub struct Enqueue {
    client: Client,
    queue: &'static str,
    message: Result<Message, Error>,
}

/// The result of [`Kind::enqueue`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Enqueued {
    /// The job's id, for [`Client::get_message`]. Empty if the caller has set an empty one.
    pub id: String,
    /// See [`Published::sequence`].
    pub sequence: u64,
    /// See [`Published::duplicate`].
    pub duplicate: bool,
}

impl<A: Serialize> Kind<A> {
    /// Publishes a job to the kind's queue, and creates that queue with default settings if it is missing.
    ///
    /// ```no_run
    /// # async fn example(client: bbq_client::Client) -> Result<(), bbq_client::Error> {
    /// const REMIND: bbq_client::Kind<i64> = bbq_client::Kind::new("remind").queue("shop");
    ///
    /// let job = REMIND.enqueue(&client, &7).await?;
    /// println!("{:?}", client.get_message("shop", &job.id).await?.state());
    /// REMIND.enqueue(&client, &8).id("remind-8").delay(std::time::Duration::from_secs(60)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Awaiting it fails like [`Kind::message`] and [`Client::publish`], and with [`Error::PermissionDenied`] if
    /// the queue is missing and the token may not create it. A kind without a queue gives [`Error::InvalidArgument`].
    ///
    /// It gives up after [`ENQUEUE_DEADLINE`](crate::ENQUEUE_DEADLINE), or the time of [`Client::with_deadline`].
    /// The job may then still have been stored.
    pub fn enqueue(&self, client: &Client, argument: &A) -> Enqueue {
        let message = self.options.check_has_queue().and_then(|()| self.message(argument));
        Enqueue { client: client.clone(), queue: self.queue_name(), message }
    }

    /// Returns a job's message without publishing it, for a publisher or a schedule. Its body is
    /// `{"args":[ARGUMENT]}`, or `{"args":[]}` for `()` or an empty struct.
    ///
    /// The message has a random id, so call this once for each job. [`Message::deduplication_id()`] takes the
    /// place of that id, and in a schedule it becomes `schedule:NAME`. `.id("")` saves the server's record of the
    /// job, which then has no status or result.
    ///
    /// # Errors
    /// Those of [`Message::json`].
    pub fn message(&self, argument: &A) -> Result<Message, Error> {
        Ok(call::encode(argument)?.kind(self.name()).id(random_job_id()))
    }
}

macro_rules! message_options {
    ($($name:ident($($parameter:ident: $type:ty),*);)*) => {
        impl Enqueue {$(
            #[doc = concat!("See [`Message::", stringify!($name), "()`].")]
            pub fn $name(mut self, $($parameter: $type),*) -> Self {
                self.message = self.message.map(|message| message.$name($($parameter),*));
                self
            }
        )*}
    };
}

message_options! {
    id(id: impl Into<String>);
    replace();
    delay(delay: Duration);
    deliver_at(time: impl Into<SystemTime>);
    priority(priority: u32);
    time_to_live(time_to_live: Duration);
    ordering_key(key: impl Into<String>);
    fairness_key(key: impl Into<String>);
    deduplication_id(id: impl Into<String>);
    attribute(key: impl Into<String>, value: impl Into<String>);
}

impl Enqueue {
    async fn run(self) -> Result<Enqueued, Error> {
        let Self { client, queue, message } = self;
        let message = message?;
        let id = message.id.clone();
        let started = Instant::now();
        // The calls share one deadline.
        let client = || client.with_deadline(client.enqueue_deadline.saturating_sub(started.elapsed()));
        let Published { sequence, duplicate } = match client().publish(queue, message.clone()).await {
            Err(error) if error.reason() == Some("QUEUE_NOT_FOUND") => {
                client().ensure_queue(queue).await?;
                client().publish(queue, message).await?
            }
            result => result?,
        };
        Ok(Enqueued { id, sequence, duplicate })
    }
}

impl IntoFuture for Enqueue {
    type Output = Result<Enqueued, Error>;
    type IntoFuture = BoxFuture<'static, Result<Enqueued, Error>>;

    fn into_future(self) -> Self::IntoFuture {
        self.run().boxed()
    }
}

impl std::fmt::Debug for Enqueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { queue, message, .. } = self;
        f.debug_struct("Enqueue").field("queue", queue).field("message", message).finish_non_exhaustive()
    }
}
