//! HTTP/2: tonic's channel, set up for long streams that must notice a dead peer.
//!
//! It decides the settings. It never chooses between HTTP/2 and HTTP/3.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use http::{Request, Response};
use tonic::{
    body::Body,
    transport::{Channel, Endpoint},
};
use tower::ServiceExt;

use crate::{
    Error,
    alert::client_certificate_refused,
    error::root,
    target::{Place, Target, bracketed},
    tcp,
};

/// The most unread bytes on one stream.
const STREAM_WINDOW: u32 = 4 * 1024 * 1024;
/// The most unread bytes on all streams together.
const CONNECTION_WINDOW: u32 = 32 * 1024 * 1024;

/// Each frame takes a write of its own, so a batch should need few. HTTP/2's default is 16 KiB.
const FRAME_BYTES_MAX: u32 = 256 << 10;

/// Cancelled streams that are remembered, so that what still comes for them is ignored without an answer.
const RESET_STREAMS: usize = 1024;

/// A connection that calls can be made on.
#[derive(Clone)]
pub(crate) struct Link {
    channel: Channel,
    lost: Arc<tcp::Loss>,
}

impl Link {
    /// Connects. The caller bounds the time.
    pub(crate) async fn connect(target: &Target) -> Result<Self, Error> {
        let failed =
            |error: tonic::transport::Error| Error::Connect { url: target.url.clone(), reason: root(&error) };
        let lost = Arc::<tcp::Loss>::default();
        let channel = match &target.place {
            Place::Secure { host, port, certificates } => {
                // The connector does the TLS, so tonic must not see `https` in the address.
                let at = |scheme| {
                    Endpoint::from_shared(format!("{scheme}://{}:{port}", bracketed(host))).map_err(failed)
                };
                let endpoint = at("http")?.origin(at("https")?.uri().clone());
                // The next connection may be of HTTP/3, so it is not for the channel to make.
                settings(endpoint, target.silence_max)
                    .connect_with_connector(tcp::once(host, *port, certificates.current().http2, &lost))
                    .await
            }
            Place::Plain { endpoint } => {
                settings(Endpoint::from_shared(endpoint.clone()).map_err(failed)?, target.silence_max)
                    .connect()
                    .await
            }
        };
        Ok(Self {
            channel: channel.map_err(|error| match lost.cause.get() {
                Some(cause) => Error::Connect { url: target.url.clone(), reason: cause.clone() },
                None => failed(error),
            })?,
            lost,
        })
    }

    /// Whether another call may be made here.
    pub(crate) fn is_alive(&self) -> bool {
        !self.lost.is_lost.load(Ordering::Relaxed)
    }

    /// Makes one call.
    ///
    /// Cancel safe: dropping the future cancels the call on the wire.
    pub(crate) async fn send(&self, request: Request<Body>) -> Result<Response<Body>, Error> {
        self.channel.clone().oneshot(request).await.map_err(|error| {
            // An answer of the server's is no error here, whatever its status: the connection itself has failed.
            self.lost.is_lost.store(true, Ordering::Relaxed);
            match self.lost.cause.get().filter(|cause| client_certificate_refused(cause).is_some()) {
                Some(cause) => Error::unavailable(cause),
                None => Error::from(tonic::Status::from_error(error.into())),
            }
        })
    }
}

fn settings(endpoint: Endpoint, silence_max: Duration) -> Endpoint {
    endpoint
        .http2_keep_alive_interval(silence_max.mul_f32(0.3))
        .keep_alive_timeout(silence_max.mul_f32(0.7))
        .keep_alive_while_idle(true)
        .max_frame_size(FRAME_BYTES_MAX)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        // The server may still send frames on a stream before it sees the cancel. That is not its fault.
        // By default the 1024th such frame closes the connection, with all its subscriptions.
        .http2_max_concurrent_reset_streams(RESET_STREAMS)
        .http2_max_local_error_reset_streams(None)
}
