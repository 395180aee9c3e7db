//! The Rust client of BBQ, a durable message queue.
//!
//! ```no_run
//! use bbq_client::{Client, Delivery};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), bbq_client::Error> {
//!     let client = Client::from_env().await?;
//!     client.ensure_queue("greetings").await?;
//!     client.publish("greetings", "hello").await?;
//!     client.work("greetings", greet).concurrency(8).await
//! }
//!
//! async fn greet(job: Delivery) -> Result<(), std::str::Utf8Error> {
//!     println!("{}", std::str::from_utf8(job.body())?);
//!     Ok(())
//! }
//! ```
//!
//! [`Client::work`] runs a handler for each message; [`Client::subscribe`] returns the messages as a stream.
//! A [`Kind`] declares a type of job with a typed argument, and a [`Router`] runs many kinds in one worker.
//! [`Channel`] gives plain generated stubs HTTP/3.
//!
//! The client speaks gRPC over HTTP/3, and falls back to HTTP/2 where UDP is blocked. It reconnects
//! automatically, and subscriptions resume with the leases that they held. When [`Client::publish`] returns
//! or a [`Confirmation`] resolves, the message is as durable as its queue promises. A received message is
//! leased until it is settled; see [`Delivery`].
//!
//! The client needs a tokio runtime with the time and I/O drivers enabled.

#![deny(missing_docs)]

mod admin;
mod batcher;
mod call;
mod client;
mod connection;
mod cron;
mod delivery;
mod enqueue;
mod ensure;
mod environment;
mod error;
mod failed_messages;
mod failure;
mod handler;
mod holds;
mod job;
mod json;
mod kind;
mod limits;
mod liveness;
mod message;
mod namespace;
#[cfg(not(feature = "opentelemetry"))]
mod no_spans;
mod numbers;
mod pacing;
mod panic;
mod producer;
mod profile;
mod publish;
mod publisher;
mod receipts;
mod receive;
mod record;
mod report;
mod retry;
mod router;
mod rpc;
mod runner;
mod schedule;
mod session;
mod settlement;
#[cfg(feature = "opentelemetry")]
mod spans;
#[cfg(not(feature = "opentelemetry"))]
use no_spans as spans;
mod subscription;
pub mod testing;
mod text_file;
mod warnings;
mod work;
mod worker;
mod zero;

pub use admin::{Page, PageRequest, Responses};
pub use client::{Client, DEADLINE, ENQUEUE_DEADLINE};
pub use connection::{Channel, Protocol};
pub use delivery::{Delivery, PROGRESS_BYTES_MAX, RESULT_BYTES_MAX};
pub use enqueue::{Enqueue, Enqueued};
pub use ensure::EnsureQueue;
pub use environment::{PROFILE_PATH, PROFILE_VARIABLE, ProfileSource};
pub use error::{CallError, Error, PublishCounts, ReceiptFailure};
pub use failed_messages::{Failures, Retried};
pub use failure::{HandlerError, Permanent, RetryAfter, Snooze};
pub use handler::Next;
pub use job::{Cancellation, MessageDetails, MessageWatch};
pub use kind::Kind;
pub use message::Message;
pub use panic::Panic;
pub use profile::{Pem, Profile, Transport};
pub use proto::{
    CancelResult, CircuitBreaker, DeliveryMode, DropReason, Durability, JobState, MessageSelector,
    MessageStatus, Ordering, Overflow, RateLimit, ScheduleSpec,
};
pub use publish::Published;
pub use publisher::{Confirmation, Publisher, PublisherOptions};
pub use receipts::{FailedReceipt, Nack};
pub use router::Router;
pub use runner::{JobCrashed, JobTimeout};
pub use settlement::Settlement;
pub use subscription::{SubscribeBuilder, Subscription};
pub use tokio_util::sync::CancellationToken;
pub use work::Work;

/// The code generated from the protobuf API.
#[allow(missing_docs, clippy::all, clippy::pedantic, reason = "generated code")]
pub mod proto {
    tonic::include_proto!("bbq.v1");
}
