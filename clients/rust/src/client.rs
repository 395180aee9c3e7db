//! [`Client`]: connecting, configuring and closing.
//!
//! The client's calls are defined by feature, in the modules `publish`, `publisher`, `receive`,
//! `subscription`, `work`, `ensure` and `admin`. All go through [`Rpc`], which applies the deadline and
//! retries.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::coalescer::Coalescer;
use crate::connection::Channel;
use crate::producer::Producers;
use crate::reader::LEAVE_TIMEOUT;
use crate::rpc::Rpc;
use crate::settle::SettlerRegistry;
use crate::{Error, Profile, Protocol};

/// The default deadline of a call, including its retries: 30 s. Time in which a large request or response
/// makes progress does not count. See [`Client::with_deadline`].
pub const DEADLINE: Duration = Duration::from_secs(30);

/// How long [`Client::close`] waits for unconfirmed publishes. The timeout is generous, because giving up
/// loses messages.
const CLOSE_PUBLISH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long [`Client::close`] waits for pending acks and nacks. Giving up only causes a redelivery.
const CLOSE_SETTLE_TIMEOUT: Duration = Duration::from_secs(1);

/// A client of a BBQ server or cluster. Clones are cheap and share the connection; closing one closes all.
///
/// # Deadlines and retries
/// Each call has a deadline: [`DEADLINE`], or the one set with [`Client::with_deadline`]. Until then, a call
/// that fails because the server is unreachable or busy is retried with exponential backoff and jitter. Calls
/// that are not idempotent (deleting, purging, receiving, creating tokens) are retried only if the server
/// certainly did not process them. Publishes are always retried, because the server deduplicates the retries.
///
/// # Errors of any call
/// Any call can fail with [`Error::Connect`], [`Error::Certificate`], [`Error::Unavailable`],
/// [`Error::DeadlineExceeded`], [`Error::Unauthenticated`], [`Error::PermissionDenied`],
/// [`Error::InvalidArgument`], [`Error::ResourceExhausted`], [`Error::Internal`] or [`Error::Closed`].
#[derive(Clone)]
pub struct Client {
    pub(crate) rpc: Rpc,
    consumer_name: Arc<str>,
    pub(crate) settlers: SettlerRegistry,
    pub(crate) producers: Producers,
    pub(crate) coalescer: Coalescer,
    /// Tracks the messages that publishers have accepted and the server has not yet confirmed.
    pub(crate) unconfirmed: TaskTracker,
    /// Tracks the tasks of the subscriptions, each until its session has ended.
    pub(crate) sessions: TaskTracker,
    /// Cancelled by `close`, to end those sessions.
    pub(crate) closing: CancellationToken,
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
    /// [`Error::Certificate`] if its certificate is not accepted.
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
        let deadline = Instant::now() + wait;
        let mut result = client.rpc.channel.connect().await;
        while matches!(result, Err(Error::Connect { .. })) && Instant::now() < deadline {
            // The channel paces the attempts.
            result = tokio::time::timeout_at(deadline, client.rpc.channel.connect()).await.unwrap_or(result);
        }
        result?;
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
            rpc: Rpc::new(Channel::new(profile)?),
            consumer_name: "".into(),
            settlers: SettlerRegistry::default(),
            producers: Producers::default(),
            coalescer: Coalescer::default(),
            unconfirmed: TaskTracker::new(),
            sessions: TaskTracker::new(),
            closing: CancellationToken::new(),
        })
    }

    /// A clone whose calls have this deadline. Unlike the default, it also ends a transfer that is still
    /// making progress. The clone shares the connection.
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { rpc: self.rpc.with_deadline(deadline), ..self.clone() }
    }

    /// A clone whose consumers appear under `name` (at most 128 bytes) in `bbq leases`. A subscription or a
    /// worker can override it. An empty name stands for the default, `PROGRAM@HOST:PID`.
    #[must_use]
    pub fn with_consumer_name(&self, name: &str) -> Self {
        Self { consumer_name: name.into(), ..self.clone() }
    }

    pub(crate) fn consumer_name(&self) -> String {
        if !self.consumer_name.is_empty() {
            return self.consumer_name.to_string();
        }
        let program = std::env::args_os().next().map(PathBuf::from).unwrap_or_default();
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

    /// Closes the client and all its clones.
    ///
    /// It waits up to 10 s for unconfirmed publishes and up to 1 s for pending settlements (acks and nacks),
    /// and then up to 2 s for its subscriptions to return their messages, which counts no attempt. A process
    /// that exits without closing may lose those publishes and settlements, and counts as a crash.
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
        let _: (Result<(), _>, Result<(), _>) = tokio::join!(
            tokio::time::timeout(publish_timeout, wait_until_empty(&self.unconfirmed)),
            tokio::time::timeout(settle_timeout, wait_until_empty(&self.settlers.pending)),
        );
        self.closing.cancel();
        let _ = tokio::time::timeout(LEAVE_TIMEOUT, wait_until_empty(&self.sessions)).await;
        self.rpc.channel.close().await;
    }
}

/// `PROGRAM@HOST:PID`, with program and host cut so that it stays within the server's 128 bytes.
fn default_consumer_name(program: &str, host: &str, pid: u32) -> String {
    let program = &program[..program.floor_char_boundary(52)];
    let host = &host[..host.floor_char_boundary(64)];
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
