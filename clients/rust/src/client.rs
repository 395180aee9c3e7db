//! The client: one connection, a deadline, and the way that every call is made.
//!
//! It decides deadlines and which calls are repeated after which failures. What calls there are, `publish`, `receive`
//! and `admin` say.
//!
//! Always true:
//! - a call that would do its work twice is repeated only if the server certainly did nothing: see `retry`;
//! - nothing is sent once the client is closed.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status};

use crate::{
    Error, Profile, Protocol,
    connect::Wire,
    producer::Producer,
    proto::{
        admin_service_client::AdminServiceClient, cluster_service_client::ClusterServiceClient,
        queue_service_client::QueueServiceClient,
    },
    retry::{Backoff, Repeat, Taken, after_doubt, unconnected},
    settle::Settlers,
    spans,
};

/// How long a call may take unless the client is told otherwise.
pub const DEADLINE: Duration = Duration::from_secs(30);

/// The largest answer that is read. A server's answers stay below 4 MiB unless a single message is larger.
const RESPONSE_MAX: usize = 64 * 1024 * 1024;

/// How long [`Client::close`] waits for what publishers took: losing that loses messages.
const CLOSE_PUBLISHERS: Duration = Duration::from_secs(10);
/// How long it waits for settlements: losing one only brings its message again.
const CLOSE_SETTLERS: Duration = Duration::from_secs(1);

/// Makes a call of a generated client, again as far as the API says that it may be repeated.
macro_rules! call {
    ($client:expr, $service:ident, $method:ident, $request:expr) => {
        $client.repeated($crate::retry::Repeat::of(stringify!($method)), $request, |request| {
            let mut calls = $client.$service();
            async move { calls.$method(request).await }
        })
    };
}
pub(crate) use call;

/// A client of one server. Clones are cheap and share the connection, and its end.
///
/// Each call may take [`DEADLINE`], or what [`Client::with_deadline`] says. Until then a call that failed because the server can't be
/// reached or is busy is tried again, with backoff and jitter. Calls that would do their work twice are not tried again once they may
/// have reached the server: deleting, purging, receiving, making tokens. Publishing is safe: the server knows a call that comes again.
#[derive(Clone)]
pub struct Client {
    wire: Wire,
    deadline: Duration,
    consumer_name: Arc<str>,
    pub(crate) settlers: Settlers,
    pub(crate) producer: Producer,
    /// The messages that publishers accepted and the server has not answered yet.
    pub(crate) messages: TaskTracker,
}

impl Client {
    /// Connects to the server that the profile names. Waits up to 30 s for one that is not there yet.
    ///
    /// The connection is made again whenever it is lost; calls wait for that within their deadline.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// [`Error::Profile`] if the profile cannot be used, [`Error::Connect`] if the server cannot be reached,
    /// [`Error::Certificate`] if its certificate is not accepted.
    pub async fn connect(profile: Profile) -> Result<Self, Error> {
        Self::connect_within(DEADLINE, profile).await
    }

    /// Like [`Client::connect`], but waits so long for a server that is not there yet; with [`Duration::ZERO`], it tries once.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// Those of [`Client::connect`].
    pub async fn connect_within(wait: Duration, profile: Profile) -> Result<Self, Error> {
        let client = Self::connect_lazily(&profile)?;
        let end = Instant::now() + wait;
        let mut backoff = Backoff::new();
        while let Err(error) = client.wire.connect().await {
            match backoff.within(end.saturating_duration_since(Instant::now()), &error) {
                Some(delay) if Repeat::Unprocessed.allows(&error) => client.pause(delay).await,
                _ => return Err(error),
            }
        }
        Ok(client)
    }

    /// Connects as the profile says that `BBQ_PROFILE` names, or else the one that `bbq serve` wrote here, `bbq-data/client.toml`.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// Those of [`Client::connect`].
    pub async fn from_env() -> Result<Self, Error> {
        Self::connect(Profile::find(None)?).await
    }

    /// Like [`Client::connect`], but connects with the first call.
    ///
    /// # Errors
    /// [`Error::Profile`] if the profile cannot be used.
    pub fn connect_lazily(profile: &Profile) -> Result<Self, Error> {
        Ok(Self {
            wire: Wire::new(profile)?,
            deadline: DEADLINE,
            consumer_name: "".into(),
            settlers: Settlers::default(),
            producer: Producer::new(),
            messages: TaskTracker::new(),
        })
    }

    /// A client on the same connection whose calls may take so long.
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { deadline, ..self.clone() }
    }

    /// A client on the same connection whose consumers `bbq leases` shows under this name, unless a subscription has its
    /// own; at most 128 bytes.
    #[must_use]
    pub fn with_consumer_name(&self, name: &str) -> Self {
        Self { consumer_name: name.into(), ..self.clone() }
    }

    /// The name of this client's consumers.
    pub(crate) fn consumer_name(&self) -> &str {
        &self.consumer_name
    }

    /// Where this client connects to, as the profile has it.
    #[must_use]
    pub fn url(&self) -> &str {
        self.wire.url()
    }

    /// The protocol of the connection. `None` while there is no connection.
    #[must_use]
    pub fn protocol(&self) -> Option<Protocol> {
        self.wire.protocol()
    }

    /// Closes the client. It first waits up to 10 s for publishers' messages, and up to 1 s for pending settlements.
    /// After closing, it waits up to 1 s until the server knows.
    /// A process that exits without it may lose pending messages and settlements. Its leases may then last until the server's idle timeout.
    ///
    /// Afterwards all calls and subscriptions of the client and its clones end with [`Error::Closed`], including those under way.
    /// Each message's [`Confirmation`](crate::Confirmation) tells whether it was published.
    ///
    /// Cancel safe: dropped early, it may have closed nothing.
    pub async fn close(&self) {
        self.close_within(CLOSE_PUBLISHERS, CLOSE_SETTLERS).await;
    }

    /// Closes the client as [`Client::close`] does, but waits so long at most for what publishers took, and for settlements.
    ///
    /// Cancel safe: dropped early, it may have closed nothing.
    pub async fn close_within(&self, publishers: Duration, settlements: Duration) {
        let _: (Result<(), _>, Result<(), _>) = tokio::join!(
            tokio::time::timeout(publishers, empty(&self.messages)),
            tokio::time::timeout(settlements, empty(&self.settlers.on_their_way)),
        );
        self.wire.close().await;
    }

    /// How long each call may take.
    pub(crate) fn deadline(&self) -> Duration {
        self.deadline
    }

    /// The generated client of the data plane.
    pub(crate) fn queue_service(&self) -> QueueServiceClient<Wire> {
        QueueServiceClient::new(self.wire.clone()).max_decoding_message_size(RESPONSE_MAX)
    }

    /// The generated client of the control plane.
    pub(crate) fn admin_service(&self) -> AdminServiceClient<Wire> {
        AdminServiceClient::new(self.wire.clone()).max_decoding_message_size(RESPONSE_MAX)
    }

    /// The generated client of the cluster's service.
    pub(crate) fn cluster_service(&self) -> ClusterServiceClient<Wire> {
        ClusterServiceClient::new(self.wire.clone()).max_decoding_message_size(RESPONSE_MAX)
    }

    /// Makes a call, again where `repeat` allows it, until the deadline.
    pub(crate) async fn repeated<M, R, F, Fut>(&self, repeat: Repeat, message: M, call: F) -> Result<R, Error>
    where
        M: Clone,
        F: Fn(Request<M>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let end = Instant::now() + self.deadline;
        let mut backoff = Backoff::new();
        // When the first try began that may have had its effect, although it failed.
        let mut doubtful = None;
        let mut before = None;
        loop {
            let mut request = Request::new(message.clone());
            request.set_timeout(end.saturating_duration_since(Instant::now()));
            spans::sign(request.metadata_mut());
            let (begun, taken) = (Instant::now(), Taken::default());
            request.extensions_mut().insert(taken.clone());
            // Boxed, or every future around this one would have its size, and be copied with it.
            let error = match tokio::time::timeout_at(end, Box::pin(call(request))).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => Error::from(status),
                Err(_) if doubtful.is_some() || taken.is_so() => {
                    return Err(Error::no_answer(self.deadline, before.as_ref()));
                }
                Err(_) => return Err(unconnected(self.deadline, before.as_ref())),
            };
            // That this try did nothing says nothing about the one before.
            if let (Error::Closed(_), Some(before)) = (&error, before) {
                return Err(before);
            }
            if !error.is_unprocessed() {
                doubtful.get_or_insert(begun);
            }
            let delay = backoff.within(end.saturating_duration_since(Instant::now()), &error);
            let is_known = |delay| doubtful.is_none_or(|first| repeat.allows_after(first.elapsed() + delay));
            let Some(delay) = delay.filter(|delay| repeat.allows(&error) && is_known(*delay)) else {
                return Err(if doubtful.is_some() { after_doubt(error) } else { error });
            };
            tracing::debug!(%error, ?delay, "trying again");
            self.pause(delay).await;
            before = Some(error);
        }
    }

    /// Waits so long, or until the client is closed: the next call says so.
    pub(crate) async fn pause(&self, delay: Duration) {
        self.wire.until_closed(tokio::time::sleep(delay)).await;
    }

    /// Opens a stream, waiting for its beginning no longer than for a call.
    pub(crate) async fn open<R>(
        &self,
        opening: impl Future<Output = Result<Response<tonic::Streaming<R>>, Status>>,
    ) -> Result<tonic::Streaming<R>, Error> {
        match tokio::time::timeout(self.deadline, opening).await {
            Ok(opened) => Ok(opened?.into_inner()),
            Err(_) => Err(Error::no_answer(self.deadline, None)),
        }
    }
}

/// Waits until nothing is on its way any more. What begins later is not waited for, once there was a moment without.
async fn empty(on_their_way: &TaskTracker) {
    on_their_way.close();
    on_their_way.wait().await;
}
