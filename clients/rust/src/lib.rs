//! The Rust client of BBQ, a durable message queue.
//!
//! ```no_run
//! use bbq_client::{Client, Delivery};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), bbq_client::Error> {
//!     let client = Client::from_env().await?;
//!     client.ensure_queue("greetings").max_attempts(5).await?;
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
//! [`Client::work`] makes a worker; [`Client::subscribe`] gives you the messages themselves.
//!
//! It speaks gRPC over HTTP/3, and over HTTP/2 where UDP does not get through. A lost connection is made again, and
//! subscriptions with it, which keep what they have. What is confirmed is stored: [`Client::publish`] returns, and a [`Confirmation`] resolves, when
//! the message survives what its queue's durability promises. What is delivered is leased, and [`Delivery`] says what
//! becomes of it.
//!
//! Everything here needs a tokio runtime with time and I/O.

#![deny(missing_docs)]

mod admin;
mod alert;
mod certificates;
mod client;
mod closing;
mod cluster;
#[doc(hidden)]
pub mod codec;
mod connect;
mod delivery;
mod ensure;
mod error;
mod failure;
mod h2;
mod h3;
mod leases;
mod message;
mod nodes;
mod pauses;
mod producer;
mod profile;
mod publish;
mod publisher;
mod reader;
mod receive;
mod retry;
mod settle;
#[cfg(feature = "opentelemetry")]
mod spans;
#[cfg(not(feature = "opentelemetry"))]
#[path = "spans/off.rs"]
mod spans;
mod stop;
mod subscription;
mod target;
mod tcp;
mod token;
mod work;

pub use admin::{Page, PageRequest, Responses};
pub use client::{Client, DEADLINE};
pub use connect::Protocol;
pub use delivery::{Delivery, Nack};
pub use ensure::EnsureQueue;
pub use error::{Error, ReceiptFailure, Refusal};
pub use failure::{HandlerError, Permanent, RetryAfter};
pub use message::Message;
pub use profile::{PROFILE_PATH, PROFILE_VARIABLE, Pem, Profile, Transport};
pub use proto::{DeliveryMode, Durability, Ordering, Overflow};
pub use publish::Published;
pub use publisher::{Confirmation, Publisher, PublisherOptions};
pub use receive::FailedReceipt;
pub use settle::Settlement;
pub use subscription::{SubscribeBuilder, Subscription};
pub use tokio_util::sync::CancellationToken;
pub use work::Work;

/// The code generated from the protobuf API.
#[allow(missing_docs, clippy::all, clippy::pedantic, reason = "generated code")]
pub mod proto {
    tonic::include_proto!("bbq.v1");
}
