//! Tells the leader how a forwarded stream or long poll ends.
//!
//! A follower ends a forwarded call by resetting its HTTP/2 stream, which the leader takes for a cancel by
//! the client. If the client fell silent or the follower ended the call, the follower first says so in a
//! separate request on the same connection, and resets the stream only after the response.
//!
//! A report of `server` also asks the leader to finish the call. A follower that stops sends it first and keeps
//! relaying, so that no delivery is lost between the two nodes.
//!
//! The call's request carries `bbq-stream: <id>`, and the report `bbq-disconnect: <id>;silent` or
//! `<id>;server`. The id is a random decimal number. Both headers are accepted only from other nodes.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bbq_transport::{FinishSignal, PeerInfo};
use bbq_types::{Disconnect, DisconnectCause};
use http::header::CONTENT_TYPE;
use http::{HeaderName, HeaderValue, Request, Version};
use hyper::client::conn::http2::SendRequest;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use super::gate::CallKind;

const STREAM_HEADER: HeaderName = HeaderName::from_static("bbq-stream");
const DISCONNECT_HEADER: HeaderName = HeaderName::from_static("bbq-disconnect");

const REPORT_URI: &str = "https://localhost/bbq.node/Disconnect";

/// How long a follower keeps a stream open while it waits for the response to its report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a stopping follower gives the leader to finish a call.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
/// The request to finish is repeated, because it can overtake a call that has only just been sent.
const FINISH_INTERVAL: Duration = Duration::from_millis(500);

/// The follower's side: reports the end of one stream.
#[derive(Clone)]
pub(super) struct Reporter {
    id: u64,
    cause: DisconnectCause,
    connection: SendRequest<Body>,
}

impl Reporter {
    /// Prepares a request for forwarding over `connection`. Returns `None` unless it is a Subscribe or a long poll.
    pub(super) fn attach(request: &mut Request<Body>, connection: &SendRequest<Body>) -> Option<Self> {
        request.headers_mut().remove(STREAM_HEADER);
        request.headers_mut().remove(DISCONNECT_HEADER);
        if !matches!(CallKind::of(request), CallKind::Subscribe | CallKind::LongPoll) {
            return None;
        }
        let cause = request.extensions().get::<PeerInfo>()?.disconnect.for_call();
        let id: u64 = rand::random();
        request.headers_mut().insert(STREAM_HEADER, id.into());
        Some(Self { id, cause, connection: connection.clone() })
    }

    /// Records that this node ends the stream, although the client is still connected.
    pub(super) fn record_abort(&self) {
        self.cause.record(Disconnect::Server);
    }

    /// Drops the leader's `response`, which resets the stream, once the leader knows why.
    pub(super) fn end(mut self, response: Body) {
        let cause = match self.cause.get() {
            Disconnect::Closed => return,
            Disconnect::Silent => "silent",
            Disconnect::Server => "server",
        };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            _ = timeout(REPORT_TIMEOUT, self.report(cause)).await;
            drop(response);
        });
    }

    /// Asks the leader to finish the call. Returns when the time for that is over.
    pub(super) async fn ask_to_finish(mut self) {
        let ask = async {
            loop {
                self.report("server").await;
                sleep(FINISH_INTERVAL).await;
            }
        };
        _ = timeout(FINISH_TIMEOUT, ask).await;
    }

    async fn report(&mut self, cause: &str) {
        let report = Request::post(REPORT_URI)
            .version(Version::HTTP_2)
            .header(CONTENT_TYPE, "application/grpc")
            .header(DISCONNECT_HEADER, format!("{};{cause}", self.id))
            .body(Body::empty());
        if let Ok(report) = report {
            // If the connection is lost, the leader treats all of its streams as ended by the server.
            _ = self.connection.send_request(report).await;
        }
    }
}

/// The leader's side: the open streams and long polls that other nodes have forwarded. Clones share them.
#[derive(Clone, Default)]
pub(super) struct ForwardedStreams(Arc<Mutex<HashMap<u64, ForwardedStream>>>);

struct ForwardedStream {
    cause: DisconnectCause,
    finish: CancellationToken,
}

/// Keeps a stream in [`ForwardedStreams`] until it is dropped.
pub(super) struct Registration {
    streams: ForwardedStreams,
    id: u64,
}

impl ForwardedStreams {
    /// Gives a forwarded call its own [`DisconnectCause`] and [`FinishSignal`], which a report can set.
    pub(super) fn register(&self, request: &mut Request<Body>) -> Option<Registration> {
        let id = request.headers().get(STREAM_HEADER)?.to_str().ok()?.parse().ok()?;
        let peer = request.extensions_mut().get_mut::<PeerInfo>()?;
        peer.disconnect = peer.disconnect.for_call();
        let finish = CancellationToken::new();
        self.lock().insert(id, ForwardedStream { cause: peer.disconnect.clone(), finish: finish.clone() });
        FinishSignal::add_source(request.extensions_mut(), finish);
        Some(Registration { streams: self.clone(), id })
    }

    /// Handles a request from another node if it is a report, and returns whether it was.
    pub(super) fn accept_report(&self, request: &Request<Body>) -> bool {
        let Some(report) = request.headers().get(DISCONNECT_HEADER) else { return false };
        if let Some((id, disconnect)) = parse_report(report)
            && let Some(stream) = self.lock().get(&id)
        {
            stream.cause.record(disconnect);
            if disconnect == Disconnect::Server {
                stream.finish.cancel();
            }
        }
        true
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, ForwardedStream>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.streams.lock().remove(&self.id);
    }
}

fn parse_report(report: &HeaderValue) -> Option<(u64, Disconnect)> {
    let (id, cause) = report.to_str().ok()?.split_once(';')?;
    let disconnect = match cause {
        "silent" => Disconnect::Silent,
        "server" => Disconnect::Server,
        _ => return None,
    };
    Some((id.parse().ok()?, disconnect))
}

#[cfg(test)]
mod tests {
    use bbq_transport::Transport;

    use super::*;

    #[test]
    fn a_report_concerns_only_the_stream_that_it_names() {
        let streams = ForwardedStreams::default();
        let node = PeerInfo::new(None, Transport::Node);
        let request = |name: &str, value: &str| {
            Request::builder().header(name, value).extension(node.clone()).body(Body::empty()).unwrap()
        };
        let mut calls = ["1", "2", "3"].map(|id| request("bbq-stream", id));
        let registrations = calls.each_mut().map(|call| streams.register(call).unwrap());
        assert!(!streams.accept_report(&calls[0]));
        for report in ["1;silent", "2;server", "3;unknown", "4;silent", ""] {
            assert!(streams.accept_report(&request("bbq-disconnect", report)));
        }
        let causes = calls.map(|call| call.extensions().get::<PeerInfo>().unwrap().disconnect.get());
        assert_eq!(causes, [Disconnect::Silent, Disconnect::Server, Disconnect::Closed]);
        drop(registrations);
        assert!(streams.lock().is_empty());
    }
}
