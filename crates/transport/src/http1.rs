//! Plain HTTP/1.1 for the operations listener (metrics and health checks).
//!
//! Invariants:
//! - A connection serves one request; there is no keep-alive.
//! - At most `connections_max` connections are open. At the limit, a new connection evicts the oldest
//!   connection of the address that has the most connections.
//! - A connection is closed after `header_timeout_ms` without a request, and after `connection_timeout_ms`
//!   in any case.

use std::convert::Infallible;
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tower_service::Service;

use crate::accept::{self, Accepted, ConnectionLimits};
use crate::{BoxError, Drain};

/// The largest request line and headers. Monitoring systems send a few hundred bytes.
const REQUEST_HEAD_BYTES_MAX: usize = 16 * 1024;

/// Limits and timeouts of HTTP/1.1 connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Http1Settings {
    /// The maximum number of open connections. At the limit, a new connection evicts an old one. Each
    /// connection costs memory and a file descriptor.
    pub connections_max: usize,
    /// How long a request's headers may take to arrive. Raising it lets stalled connections hold their slot
    /// longer.
    pub header_timeout_ms: u64,
    /// The maximum lifetime of a connection. Raising it lets a peer that stops reading keep its response in
    /// the server's memory for longer.
    pub connection_timeout_ms: u64,
}

impl Default for Http1Settings {
    fn default() -> Self {
        Self { connections_max: 32, header_timeout_ms: 10_000, connection_timeout_ms: 60_000 }
    }
}

/// Serves `service`. The listener takes no part in the server's drain, and closes when the future is dropped.
pub async fn serve<S, B>(listener: TcpListener, service: S, settings: Http1Settings)
where
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
    B: http_body::Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<BoxError>,
{
    let limits = ConnectionLimits::new(settings.connections_max);
    let serve_connection = move |Accepted { stream, slot, .. }| {
        let service = service.clone();
        let settings = settings.clone();
        async move {
            tokio::select! {
                () = serve_one_connection(stream, service, &settings) => {}
                () = slot.evicted() => tracing::debug!("operations connection evicted: too many connections"),
            }
        }
    };
    accept::run(listener, limits, Drain::new(), serve_connection).await;
}

async fn serve_one_connection<IO, S, B>(io: IO, service: S, settings: &Http1Settings)
where
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
    B: http_body::Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<BoxError>,
{
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(Duration::from_millis(settings.header_timeout_ms))
        .max_buf_size(REQUEST_HEAD_BYTES_MAX)
        .keep_alive(false);
    let connection = builder.serve_connection(TokioIo::new(io), TowerToHyperService::new(service));
    match timeout(Duration::from_millis(settings.connection_timeout_ms), connection).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "HTTP/1.1 connection failed"),
        Err(_) => tracing::debug!("HTTP/1.1 connection timed out"),
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http_body_util::Full;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
    use tokio::net::TcpStream;
    use tokio::time::Instant;
    use tower::service_fn;

    use super::*;

    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: b\r\n\r\n";
    const RESPONSE_BYTES: usize = 10_000;

    /// The client's end of an in-memory connection, and a future that serves a long response on the other
    /// end.
    fn connect_in_memory(settings: &Http1Settings) -> (DuplexStream, impl Future<Output = ()> + use<>) {
        let (client, server) = duplex(100);
        let service = service_fn(async |_request: Request<Incoming>| {
            Ok::<_, Infallible>(Response::new(Full::new(bytes::Bytes::from_static(&[b'x'; RESPONSE_BYTES]))))
        });
        let settings = settings.clone();
        (client, async move { serve_one_connection(server, service, &settings).await })
    }

    #[tokio::test]
    async fn a_connection_beyond_the_limit_evicts_the_oldest() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let hour = 3_600_000;
        let settings =
            Http1Settings { connections_max: 2, header_timeout_ms: hour, connection_timeout_ms: hour };
        let service = service_fn(|_request: Request<Incoming>| async {
            Ok::<_, Infallible>(Response::new(Full::new(bytes::Bytes::from_static(b"here"))))
        });
        let server = tokio::spawn(serve(listener, service, settings));
        let mut connections = Vec::new();
        for _ in 0..3 {
            connections.push(TcpStream::connect(address).await.unwrap());
        }
        let read_result = timeout(Duration::from_secs(30), connections[0].read_u8()).await;
        read_result.expect("the oldest is closed").expect_err("it gets no response");
        for mut tcp in connections.drain(1..) {
            let mut response = String::new();
            tcp.write_all(REQUEST).await.unwrap();
            tcp.read_to_string(&mut response).await.unwrap();
            assert!(response.ends_with("here"), "{response}");
        }
        server.abort();
    }

    #[tokio::test]
    async fn a_connection_answers_one_request() {
        let (mut client, server) = connect_in_memory(&Http1Settings::default());
        let send_requests = async {
            client.write_all(&REQUEST.repeat(2)).await.unwrap();
            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();
            response
        };
        let (response, ()) = tokio::join!(send_requests, server);
        assert_eq!(response.matches("HTTP/1.1 200").count(), 1, "{response}");
        assert!(
            response.contains("connection: close") && response.ends_with(&"x".repeat(RESPONSE_BYTES)),
            "{response}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_read_is_closed_at_the_connection_timeout() {
        let settings = Http1Settings::default();
        let (mut client, server) = connect_in_memory(&settings);
        let started_at = Instant::now();
        client.write_all(REQUEST).await.unwrap();
        server.await;
        assert_eq!(started_at.elapsed(), Duration::from_millis(settings.connection_timeout_ms));
    }

    #[tokio::test(start_paused = true)]
    async fn an_incomplete_request_is_closed_at_the_header_timeout() {
        let settings = Http1Settings::default();
        let (mut client, server) = connect_in_memory(&settings);
        let started_at = Instant::now();
        client.write_all(&REQUEST[..10]).await.unwrap();
        server.await;
        assert_eq!(started_at.elapsed(), Duration::from_millis(settings.header_timeout_ms));
    }
}
