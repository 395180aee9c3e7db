//! The wire: what the generated clients send calls on.
//!
//! It decides which HTTP a connection speaks and when another one is made. It never repeats a call that may have
//! reached the server.
//!
//! Always true:
//! - at most one attempt to connect runs; all callers wait for the same one, and it goes on if they leave;
//! - HTTP/3 is tried first each time, where the profile leaves the choice;
//! - once it is closed no connection is made and no call goes on, whichever HTTP it speaks.

use std::{
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{
    FutureExt, StreamExt,
    future::{BoxFuture, Shared},
    stream::FuturesUnordered,
};
use http::{Request, Response, header::AUTHORIZATION};
use tokio_util::sync::CancellationToken;
use tonic::{Status, body::Body};

use crate::{
    Error, Profile, Transport,
    alert::{client_certificate_refused, may_be_renewed},
    closing::UntilClosed,
    h2, h3,
    nodes::Nodes,
    retry::Taken,
    target::{Place, Target},
    token::TokenSource,
};

/// How long HTTP/3 may take before HTTP/2 is tried beside it.
const HEAD_START: Duration = Duration::from_millis(300);
/// How long HTTP/3 may still take once HTTP/2 was refused: a server that listens answers well within it.
const LAST_CHANCE: Duration = Duration::from_secs(1);
/// How long one attempt may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends calls to the server over whichever connection there is. Clones share the connection.
#[derive(Clone)]
pub(crate) struct Wire {
    shared: Arc<State>,
}

struct State {
    /// As the profile has it.
    url: String,
    token: TokenSource,
    /// Those of a cluster, or the one server.
    nodes: Nodes,
    slot: Mutex<Slot>,
    /// Ends the calls under way, and refuses those that come after.
    closed: CancellationToken,
}

/// The one connection.
enum Slot {
    Empty,
    Connecting(Attempt),
    Linked(Placed),
}

/// A link, and where it leads.
type Placed = (Link, Arc<Target>);

type Attempt = Shared<BoxFuture<'static, Result<Placed, Error>>>;

/// An HTTP that works here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/3 over QUIC.
    Http3,
    /// HTTP/2 over TCP.
    Http2,
}

#[derive(Clone)]
enum Link {
    Http3(Arc<h3::Link>),
    Http2(Arc<h2::Link>),
}

/// Why a call did not start.
pub(crate) enum Unsent {
    /// The connection takes no more calls: the request is untouched, try it on another.
    Retired(Request<Body>),
    /// The call failed.
    Failed(Error),
}

impl Link {
    fn is_alive(&self) -> bool {
        match self {
            Self::Http3(link) => link.is_alive(),
            Self::Http2(link) => link.is_alive(),
        }
    }

    fn protocol(&self) -> Protocol {
        match self {
            Self::Http3(_) => Protocol::Http3,
            Self::Http2(_) => Protocol::Http2,
        }
    }

    /// Makes one call.
    ///
    /// Cancel safe: dropping the future cancels the call on the wire.
    async fn send(&self, request: Request<Body>) -> Result<Response<Body>, Unsent> {
        match self {
            Self::Http3(link) => link.send(request).await,
            Self::Http2(link) => link.send(request).await,
        }
    }
}

impl Wire {
    /// A wire to where the profile points; connects when it is first used.
    pub(crate) fn new(profile: &Profile) -> Result<Self, Error> {
        let nodes = Nodes::new(profile)?;
        let token = TokenSource::new(profile)?;
        let (slot, closed) = (Mutex::new(Slot::Empty), CancellationToken::new());
        let url = profile.url.clone();
        Ok(Self { shared: Arc::new(State { url, token, nodes, slot, closed }) })
    }

    /// Connects if there is no connection.
    pub(crate) async fn connect(&self) -> Result<(), Error> {
        self.link().await.map(drop)
    }

    /// The protocol of the connection. `None` if there is no connection.
    pub(crate) fn protocol(&self) -> Option<Protocol> {
        match &*self.slot() {
            Slot::Linked((link, _)) if link.is_alive() => Some(link.protocol()),
            Slot::Linked(_) | Slot::Empty | Slot::Connecting(_) => None,
        }
    }

    /// Where this leads, as the profile has it.
    pub(crate) fn url(&self) -> &str {
        &self.shared.url
    }

    /// Makes no more calls on the link to this node.
    fn forget(&self, node: &Arc<Target>) {
        let mut slot = self.slot();
        // There may be another one already.
        if matches!(&*slot, Slot::Linked((_, linked)) if Arc::ptr_eq(linked, node)) {
            *slot = Slot::Empty;
        }
    }

    /// Closes the connection, if there is one, for good, and waits briefly until the server knows.
    ///
    /// Cancel safe: it is closed at the first poll.
    pub(crate) async fn close(&self) {
        self.shared.closed.cancel();
        let slot = std::mem::replace(&mut *self.slot(), Slot::Empty);
        if let Slot::Linked((Link::Http3(link), _)) = slot {
            link.close().await;
        }
    }

    fn slot(&self) -> MutexGuard<'_, Slot> {
        // Nothing in here can panic halfway.
        self.shared.slot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Awaits the future. `None` if the client is closed first.
    pub(crate) async fn until_closed<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            // First, so that what it breaks is never told as a lost connection.
            biased;
            () = self.shared.closed.cancelled() => None,
            outcome = future => Some(outcome),
        }
    }

    /// A connection that is alive: the one there is, or a new one.
    async fn link(&self) -> Result<Placed, Error> {
        let attempt = {
            let mut slot = self.slot();
            // Closing empties the slot after this is set, so that nothing stays in it.
            if self.shared.closed.is_cancelled() {
                return Err(Error::closed());
            }
            match &*slot {
                Slot::Linked(placed) if placed.0.is_alive() => return Ok(placed.clone()),
                Slot::Connecting(attempt) => attempt.clone(),
                Slot::Linked(_) | Slot::Empty => {
                    if let Slot::Linked((_, lost)) = &*slot {
                        // Its node may be gone, and the others are not.
                        self.shared.nodes.leave(lost);
                    }
                    let attempt = start(Arc::clone(&self.shared));
                    *slot = Slot::Connecting(attempt.clone());
                    attempt
                }
            }
        };
        let Some(result) = self.until_closed(attempt.clone()).await else {
            return Err(Error::closed());
        };
        let mut slot = self.slot();
        if matches!(&*slot, Slot::Connecting(current) if current.ptr_eq(&attempt)) {
            *slot = match &result {
                Ok(placed) => {
                    tracing::debug!(url = placed.1.url, protocol = ?placed.0.protocol(), "connected");
                    Slot::Linked(placed.clone())
                }
                Err(_) => Slot::Empty,
            };
        }
        result
    }

    async fn send(&self, mut request: Request<Body>) -> Result<Response<Body>, Error> {
        if let Some(authorization) = self.shared.token.header() {
            request.headers_mut().insert(AUTHORIZATION, authorization);
        }
        // A connection that retired between the look and the call gives the request back untouched.
        for _ in 0..3 {
            let (link, node) = self.link().await?;
            Taken::note(&request);
            let sent = self.until_closed(std::pin::pin!(link.send(request))).await;
            request = match sent.ok_or_else(Error::cut_by_closing)? {
                Ok(response) => {
                    if self.shared.nodes.heed(&node, response.headers()) {
                        self.forget(&node);
                    }
                    return Ok(response.map(|body| Body::new(UntilClosed::new(body, &self.shared.closed))));
                }
                Err(Unsent::Failed(error)) => return Err(error),
                Err(Unsent::Retired(request)) => request,
            };
        }
        Err(Error::unprocessed(format!(
            "{} closes each connection at once; it is probably going away",
            self.url()
        )))
    }
}

impl tower_service::Service<Request<Body>> for Wire {
    type Response = Response<Body>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Status>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let wire = self.clone();
        Box::pin(async move { wire.send(request).await.map_err(Error::into_status) })
    }
}

/// Starts one attempt on a task of its own, bounded by its timeouts.
fn start(state: Arc<State>) -> Attempt {
    let task = tokio::spawn(async move {
        let mut waiting = state.nodes.in_turn().into_iter();
        let (mut attempts, mut failed) = (FuturesUnordered::new(), None);
        loop {
            if let Some(target) = waiting.next() {
                attempts.push(async move {
                    let link = to(&target).await;
                    (target, link)
                });
            }
            tokio::select! {
                ended = attempts.next() => match ended {
                    Some((target, Ok(link))) => {
                        state.nodes.stay(&target);
                        return Ok((link, target));
                    }
                    // The first one counts: it is the node that was in use. But a foreign server in the place of one node is no reason to give
                    // up while the others may come back.
                    Some((_, Err(error))) => match &failed {
                        None | Some(Error::Certificate { .. }) => failed = Some(error),
                        Some(_) => {}
                    },
                    None => return Err(failed.unwrap_or_else(|| Error::internal("a profile has no URL".to_owned()))),
                },
                // It may be dead. The next node is tried beside it.
                () = tokio::time::sleep(HEAD_START), if waiting.len() > 0 => {}
            }
        }
    });
    task.map(|end| end.unwrap_or_else(|panic| Err(Error::internal(panic.to_string())))).boxed().shared()
}

async fn to(target: &Target) -> Result<Link, Error> {
    match (&target.place, target.transport) {
        (Place::Loopback { .. } | Place::Unix { .. }, _) | (_, Transport::Http2) => http2(target).await,
        (Place::Secure { .. }, Transport::Http3) => http3(target).await,
        (Place::Secure { .. }, Transport::Auto) => race(target).await,
    }
}

async fn http2(target: &Target) -> Result<Link, Error> {
    bounded(target, "TCP", h2::Link::connect(target)).await.map(|link| Link::Http2(Arc::new(link)))
}

async fn http3(target: &Target) -> Result<Link, Error> {
    let Place::Secure { host, port, certificates } = &target.place else {
        return Err(Error::Profile(format!("{} cannot speak HTTP/3", target.url)));
    };
    bounded(target, "UDP", h3::Link::connect(target, host, *port, certificates.current().http3))
        .await
        .map(|link| Link::Http3(Arc::new(link)))
}

/// Both, HTTP/3 with a head start; the first to connect wins.
///
/// HTTP/3 has it each time: that HTTP/2 was quicker once, in a busy moment or on another network, says little about the next time.
async fn race(target: &Target) -> Result<Link, Error> {
    let (mut http3, mut http2) = (http3(target).boxed(), http2(target).boxed());
    let first = tokio::select! {
        result = &mut http3 => Some(result),
        () = tokio::time::sleep(HEAD_START) => None,
    };
    let refused = match first {
        Some(Ok(link)) => return Ok(link),
        // TCP knows why: a refusal comes at once, while UDP is silent where nobody listens.
        Some(Err(_)) => return http2.await,
        None => tokio::select! {
            result = &mut http3 => match result {
                Ok(link) => return Ok(link),
                Err(_) => return http2.await,
            },
            result = &mut http2 => match result {
                Ok(link) => return Ok(link),
                Err(error) => error,
            },
        },
    };
    let last = tokio::time::timeout(LAST_CHANCE, http3).await;
    last.ok().and_then(Result::ok).ok_or(refused)
}

/// Gives an attempt its time, and its failure a way out.
async fn bounded<T>(
    target: &Target,
    over: &str,
    attempt: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let result = tokio::time::timeout(CONNECT_TIMEOUT, attempt).await.unwrap_or_else(|_| {
        Err(Error::Connect {
            url: target.url.clone(),
            reason: format!("no answer over {over} within {} s", CONNECT_TIMEOUT.as_secs()),
        })
    });
    result.map_err(|error| match error {
        Error::Connect { url, reason } => {
            let hinted = client_certificate_refused(&reason).unwrap_or_else(|| with_hint(&reason, over));
            if is_certificate(&reason) && !may_be_renewed(&reason) {
                Error::Certificate { url, reason: hinted }
            } else {
                Error::Connect { url, reason: hinted }
            }
        }
        error => error,
    })
}

/// Whether it is that the server's certificate was not accepted.
fn is_certificate(reason: &str) -> bool {
    let lower = reason.to_lowercase();
    ["certificate", "unknownissuer", "unknown issuer"].iter().any(|word| lower.contains(word))
}

fn with_hint(reason: &str, over: &str) -> String {
    let lower = reason.to_lowercase();
    if lower.contains("refused") || lower.contains("no such file") {
        let what = if lower.contains("refused") { "connection refused" } else { "there is no such socket" };
        format!("{what}; is the server running? start it with `bbq serve`")
    } else if lower.contains("certificate expired") {
        format!("{reason}; renew the server's certificate, or check this machine's clock")
    } else if is_certificate(reason) {
        format!(
            "{reason}; the profile's `ca` is not what signed this server's certificate, or the host is not in it"
        )
    } else if lower.contains("invalidcontenttype") {
        "what answers there speaks no TLS; is it the right port?".to_owned()
    } else if lower.contains("no answer") && over == "UDP" {
        format!("{reason}; is UDP blocked? transport = \"auto\" in the profile falls back to HTTP/2")
    } else if lower.contains("no answer") {
        format!("{reason}; is the server running there?")
    } else {
        reason.to_owned()
    }
}

#[cfg(test)]
mod tests;
