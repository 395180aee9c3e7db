//! [`Client`]: connecting, configuring and closing.
//!
//! The client's calls are defined by feature, in the modules `publish`, `publisher`, `receive`,
//! `subscription`, `work`, `job`, `ensure` and `admin`. All go through [`Rpc`], which applies the deadline
//! and retries.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "opentelemetry")]
use opentelemetry::{
    metrics::MeterProvider,
    propagation::TextMapPropagator,
    trace::{Tracer, TracerProvider},
};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::batcher::Batchers;
use crate::connection::Channel;
use crate::message::truncate;
use crate::producer::Producers;
use crate::rpc::Rpc;
use crate::spans::Tracing;
use crate::{Error, Profile, Protocol};

/// The default deadline of a call, including its retries: 30 s. See [`Client::with_deadline`].
pub const DEADLINE: Duration = Duration::from_secs(30);

/// The default deadline of [`Kind::enqueue`](crate::Kind::enqueue), for which a web request may be waiting: 10 s.
pub const ENQUEUE_DEADLINE: Duration = Duration::from_secs(10);

/// How long [`Client::close`] waits for unconfirmed publishes. The timeout is generous, because giving up
/// loses messages.
const CLOSE_PUBLISH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long [`Client::close`] waits for pending acks and nacks. Giving up only causes a redelivery.
const CLOSE_SETTLE_TIMEOUT: Duration = Duration::from_secs(1);

/// A client of a BBQ server or cluster. Clones are cheap and share the connection; closing one closes all.
///
/// # Deadlines and retries
/// Each call has a deadline: [`DEADLINE`], or the one set with [`Client::with_deadline`]. Until then, a call
/// is retried with exponential backoff and jitter if the server asks for that, or if no answer of BBQ's
/// arrives. Calls that are not idempotent (purging, receiving, creating tokens) are retried only if the server
/// certainly did not process them. Publishes and transactions are always retried, because the server
/// deduplicates the retries.
///
/// # Errors of any call
/// Any call can fail with [`Error::Connect`], [`Error::Certificate`], [`Error::Unavailable`],
/// [`Error::DeadlineExceeded`], [`Error::Unauthenticated`], [`Error::PermissionDenied`],
/// [`Error::InvalidArgument`], [`Error::ResourceExhausted`], [`Error::Internal`] or [`Error::Closed`].
#[derive(Clone)]
pub struct Client {
    pub(crate) rpc: Rpc,
    pub(crate) enqueue_deadline: Duration,
    consumer_name: Arc<str>,
    pub(crate) producers: Producers,
    pub(crate) batchers: Batchers,
    /// Tracks the acks and nacks that have no answer yet.
    pub(crate) unsettled: TaskTracker,
    pub(crate) workers: TaskTracker,
    /// Cancelled by `close`, to stop the workers.
    pub(crate) stop_workers: CancellationToken,
    /// Tracks the task of each session until it has ended.
    pub(crate) sessions: TaskTracker,
    /// Cancelled by `close`, to end the sessions of subscriptions.
    pub(crate) end_sessions: CancellationToken,
}

impl Client {
    /// Connects to the server in `profile`, retrying for up to 30 s if it is not up yet.
    ///
    /// A lost connection is re-established automatically; calls wait for that within their deadline.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// [`Error::Profile`] if the profile cannot be used, [`Error::Connect`] if the server cannot be reached,
    /// [`Error::Certificate`] if its certificate is not accepted, [`Error::Unauthenticated`] if it does not
    /// accept the client's.
    pub async fn connect(profile: Profile) -> Result<Self, Error> {
        Self::connect_within(DEADLINE, profile).await
    }

    /// Like [`Client::connect`], but retries for up to `wait`. [`Duration::ZERO`] means a single attempt.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// Those of [`Client::connect`].
    pub async fn connect_within(wait: Duration, profile: Profile) -> Result<Self, Error> {
        let client = Self::connect_lazily(&profile)?;
        client.rpc.with_deadline(wait).connect().await?;
        Ok(client)
    }

    /// Connects as `BBQ_URL`, `BBQ_TOKEN`, `BBQ_CA_FILE` and `BBQ_PROFILE` say, or else with
    /// `./bbq-data/client.toml`, which `bbq serve` writes. See [`Profile::find`].
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// Those of [`Client::connect`].
    pub async fn from_env() -> Result<Self, Error> {
        Self::connect(Profile::find(None)?).await
    }

    /// Like [`Client::connect`], but defers connecting until the first call.
    ///
    /// # Errors
    /// [`Error::Profile`] if the profile cannot be used.
    pub fn connect_lazily(profile: &Profile) -> Result<Self, Error> {
        Ok(Self {
            rpc: Rpc { channel: Channel::new(profile)?, deadline: DEADLINE, tracing: Tracing::GLOBAL },
            enqueue_deadline: ENQUEUE_DEADLINE,
            consumer_name: "".into(),
            producers: Producers::default(),
            batchers: Batchers::default(),
            unsettled: TaskTracker::new(),
            workers: TaskTracker::new(),
            stop_workers: CancellationToken::new(),
            sessions: TaskTracker::new(),
            end_sessions: CancellationToken::new(),
        })
    }

    /// A clone whose calls and enqueues have this deadline. The clone shares the connection.
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { rpc: self.rpc.with_deadline(deadline), enqueue_deadline: deadline, ..self.clone() }
    }

    /// A clone whose consumers appear under `name` (at most 128 bytes) in `bbq leases`. A subscription or a
    /// worker can override it. An empty name stands for the default, `PROGRAM@HOST:PID`.
    #[must_use]
    pub fn with_consumer_name(&self, name: &str) -> Self {
        Self { consumer_name: name.into(), ..self.clone() }
    }

    /// A clone whose spans go to `provider`. The default is OpenTelemetry's global tracer provider.
    #[cfg(feature = "opentelemetry")]
    #[must_use]
    pub fn with_tracer_provider<P>(&self, provider: &P) -> Self
    where
        P: TracerProvider<Tracer: Tracer<Span: Send + Sync + 'static> + Send + Sync + 'static>,
    {
        let mut client = self.clone();
        client.rpc.tracing.set_provider(provider);
        client
    }

    /// A clone whose workers add each attempt to the histogram `messaging.process.duration` of `provider`. The
    /// default is OpenTelemetry's global meter provider at a worker's start.
    #[cfg(feature = "opentelemetry")]
    #[must_use]
    pub fn with_meter_provider(&self, provider: &impl MeterProvider) -> Self {
        let mut client = self.clone();
        client.rpc.tracing.set_meter_provider(provider);
        client
    }

    /// A clone that writes and reads the trace context of messages and calls with `propagator`. The default is
    /// OpenTelemetry's global propagator, which does nothing until the application sets it.
    #[cfg(feature = "opentelemetry")]
    #[must_use]
    pub fn with_propagator(&self, propagator: impl TextMapPropagator + Send + Sync + 'static) -> Self {
        let mut client = self.clone();
        client.rpc.tracing.set_propagator(propagator);
        client
    }

    pub(crate) fn consumer_name(&self) -> String {
        if !self.consumer_name.is_empty() {
            return self.consumer_name.to_string();
        }
        let program = std::env::args_os().next().map_or_default(PathBuf::from);
        let program = program.file_name().unwrap_or_default();
        let host = hostname::get().unwrap_or_default();
        default_consumer_name(&program.to_string_lossy(), &host.to_string_lossy(), std::process::id())
    }

    /// The profile's URL.
    #[must_use]
    pub fn url(&self) -> &str {
        self.rpc.channel.url()
    }

    /// The protocol of the connection. `None` while there is no connection.
    #[must_use]
    pub fn protocol(&self) -> Option<Protocol> {
        self.rpc.channel.protocol()
    }

    /// The client's connection, for generated stubs.
    #[must_use]
    pub fn channel(&self) -> Channel {
        self.rpc.channel.clone()
    }

    /// Closes the client and all its clones.
    ///
    /// First it stops the client's workers, and gives their handlers the grace period. Then it waits up to
    /// 10 s for unconfirmed publishes and up to 1 s for pending settlements (acks and nacks), and then up to
    /// 2 s for its subscriptions to return their messages, which counts no attempt. A process that exits
    /// without closing may lose those publishes and settlements, and counts as a crash.
    ///
    /// Afterwards every call and subscription fails with [`Error::Closed`], including those in progress. Each
    /// message's [`Confirmation`](crate::Confirmation) reports whether it was published.
    ///
    /// Cancel safe: if the future is dropped early, the client may still be open.
    pub async fn close(&self) {
        self.close_within(CLOSE_PUBLISH_TIMEOUT, CLOSE_SETTLE_TIMEOUT).await;
    }

    /// Like [`Client::close`], with your own timeouts for unconfirmed publishes and for pending settlements.
    pub async fn close_within(&self, publish_timeout: Duration, settle_timeout: Duration) {
        self.stop_workers.cancel();
        wait_until_empty(&self.workers).await;
        let _: (Result<(), _>, Result<(), _>) = tokio::join!(
            tokio::time::timeout(publish_timeout, wait_until_empty(&self.producers.unconfirmed)),
            tokio::time::timeout(settle_timeout, wait_until_empty(&self.unsettled)),
        );
        self.end_sessions.cancel();
        wait_until_empty(&self.sessions).await;
        self.rpc.channel.close().await;
    }
}

/// `PROGRAM@HOST:PID`, with program and host cut so that it stays within the server's 128 bytes.
fn default_consumer_name(program: &str, host: &str, pid: u32) -> String {
    let program = truncate(program, 52);
    let host = truncate(host, 64);
    format!("{program}@{host}:{pid}")
}

/// Waits until `pending` is empty for the first time.
async fn wait_until_empty(pending: &TaskTracker) {
    pending.close();
    pending.wait().await;
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_default_consumer_name_fits_and_keeps_its_process_id() {
        let name = super::default_consumer_name(&"€".repeat(99), &"h".repeat(255), u32::MAX);
        assert!(name.len() <= 128 && name.ends_with("h:4294967295"), "{name}");
    }
}
