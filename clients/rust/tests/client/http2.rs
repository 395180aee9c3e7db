//! HTTP/2 against a server that the test drives frame by frame.

use std::{future::poll_fn, time::Duration};

use bbq_client::{Client, Error, Profile};
use bytes::Bytes;
use h2::{
    Reason, RecvStream,
    server::{Builder, Connection, SendResponse},
};
use http::{HeaderMap, Request, Response};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::mpsc::{UnboundedReceiver, unbounded_channel},
    task::JoinHandle,
};

use crate::within;

type Call = (Request<RecvStream>, SendResponse<Bytes>);

async fn listening() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (listener, url)
}

/// Accepts a connection that allows one stream at a time.
async fn accept(listener: &TcpListener) -> Connection<TcpStream, Bytes> {
    let (tcp, _) = within(listener.accept()).await.unwrap();
    Builder::new().max_concurrent_streams(1).handshake(tcp).await.unwrap()
}

fn calls_of(mut connection: Connection<TcpStream, Bytes>) -> UnboundedReceiver<Call> {
    let (sender, calls) = unbounded_channel();
    tokio::spawn(async move {
        while let Some(Ok(call)) = connection.accept().await {
            _ = sender.send(call);
        }
    });
    calls
}

/// Receive is not idempotent, so it is rarely retried and its error shows what the transport reported.
fn receive(client: &Client, queue: &'static str) -> JoinHandle<Result<usize, Error>> {
    let client = client.clone();
    tokio::spawn(async move {
        client.receive(queue, 1, Duration::ZERO, None).await.map(|deliveries| deliveries.len())
    })
}

fn respond_empty(respond: &mut SendResponse<Bytes>) {
    let head = Response::builder().header("content-type", "application/grpc").body(()).unwrap();
    let mut body = respond.send_response(head, false).unwrap();
    body.send_data(Bytes::from_static(&[0; 5]), false).unwrap();
    let status = ("grpc-status".parse().unwrap(), "0".parse().unwrap());
    body.send_trailers(HeaderMap::from_iter([status])).unwrap();
}

/// The next call, which must name this queue and end with its only DATA frame.
async fn next(calls: &mut UnboundedReceiver<Call>, queue: &str) -> Call {
    let (mut request, respond) = within(calls.recv()).await.unwrap();
    let message = within(request.body_mut().data()).await.unwrap().unwrap();
    assert!(String::from_utf8_lossy(&message).contains(queue), "{message:?} is not for {queue}");
    assert!(request.body().is_end_stream());
    (request, respond)
}

/// Yields until the client's tasks are blocked. This works because the tests are single-threaded.
async fn let_calls_begin() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn calls_that_wait_for_a_stream_can_be_cancelled() {
    let (listener, url) = listening().await;
    let client = Client::connect_lazily(&Profile::new(url)).unwrap();
    let first = receive(&client, "first");
    let mut calls = calls_of(accept(&listener).await);
    respond_empty(&mut next(&mut calls, "first").await.1);
    // By now the client knows the limit.
    assert_eq!(within(first).await.unwrap(), Ok(0));

    let _open = receive(&client, "open");
    let mut open = next(&mut calls, "open").await;
    let waiting = receive(&client, "waiting");
    let_calls_begin().await;
    let dropped = receive(&client, "dropped");
    let_calls_begin().await;
    dropped.abort();
    _ = dropped.await;
    respond_empty(&mut open.1);

    let (_request, mut respond) = next(&mut calls, "waiting").await;
    waiting.abort();
    assert_eq!(within(poll_fn(|cx| respond.poll_reset(cx))).await.unwrap(), Reason::CANCEL);
    let _last = receive(&client, "last");
    next(&mut calls, "last").await;
}

#[tokio::test]
async fn after_goaway_the_open_call_completes_and_the_next_uses_a_new_connection() {
    let (listener, url) = listening().await;
    let client = Client::connect_lazily(&Profile::new(url)).unwrap();
    let open = receive(&client, "open");
    let mut old = accept(&listener).await;
    let (_request, mut respond) = within(old.accept()).await.unwrap().unwrap();
    old.graceful_shutdown();
    // The reply to a second ping proves that the client has read the GOAWAY.
    let mut pings = old.ping_pong().unwrap();
    let _old_calls = calls_of(old);
    for _ in 0..2 {
        within(pings.ping(h2::Ping::opaque())).await.unwrap();
    }

    let later = receive(&client, "later");
    let mut calls = calls_of(accept(&listener).await);
    respond_empty(&mut next(&mut calls, "later").await.1);
    assert_eq!(within(later).await.unwrap(), Ok(0));
    respond_empty(&mut respond);
    assert_eq!(within(open).await.unwrap(), Ok(0));
}

#[tokio::test]
async fn a_call_reset_by_a_proxy_may_have_been_processed() {
    let (listener, url) = listening().await;
    let client = Client::connect_lazily(&Profile::new(url)).unwrap();
    let call = receive(&client, "jobs");
    let mut calls = calls_of(accept(&listener).await);
    next(&mut calls, "jobs").await.1.send_reset(Reason::INTERNAL_ERROR);
    let error = within(call).await.unwrap().unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)) && !error.is_unprocessed(), "{error:?}");
}

#[tokio::test]
async fn a_reset_call_leaves_its_connection_in_use() {
    let (listener, url) = listening().await;
    let client = Client::connect_lazily(&Profile::new(url)).unwrap();
    let failing = receive(&client, "down/jobs");
    let mut calls = calls_of(accept(&listener).await);
    next(&mut calls, "down/jobs").await.1.send_reset(Reason::INTERNAL_ERROR);
    within(failing).await.unwrap().unwrap_err();
    assert!(client.protocol().is_some(), "the client has given up its connection");

    let healthy = receive(&client, "up/jobs");
    respond_empty(&mut next(&mut calls, "up/jobs").await.1);
    assert_eq!(within(healthy).await.unwrap(), Ok(0));
}

#[tokio::test]
async fn a_call_refused_after_its_headers_may_have_been_processed() {
    let (listener, url) = listening().await;
    let client = Client::connect_lazily(&Profile::new(url)).unwrap();
    let call = receive(&client, "jobs");
    let mut connection = accept(&listener).await;
    let mut pings = connection.ping_pong().unwrap();
    let mut calls = calls_of(connection);
    let (_request, mut respond) = next(&mut calls, "jobs").await;
    let mut body = respond.send_response(Response::new(()), false).unwrap();
    // Wait until the headers are sent, because the reset would discard them.
    for _ in 0..2 {
        within(pings.ping(h2::Ping::opaque())).await.unwrap();
    }
    body.send_reset(Reason::REFUSED_STREAM);
    assert!(!within(call).await.unwrap().unwrap_err().is_unprocessed());
}

#[tokio::test]
async fn a_ping_timeout_fails_the_connection() {
    let (listener, url) = listening().await;
    let client = Client::connect_lazily(&Profile::new(url)).unwrap();
    let call = receive(&client, "jobs");
    let mut frozen = accept(&listener).await;
    let _call = within(frozen.accept()).await;
    tokio::time::pause();
    let error = call.await.unwrap().unwrap_err();
    assert!(error.to_string().contains("stopped responding") && !error.is_unprocessed(), "{error:?}");
}
