//! How gRPC statuses are converted to `Error`.

use std::time::Duration;

use bbq_client::{Client, Error, Profile, Transport};
use tokio::net::TcpListener;
use tonic::{Code, Status};

use crate::fake::{Fake, published, refusal};
use crate::within;

#[tokio::test]
async fn an_error_of_bbq_is_repeated_if_and_only_if_it_has_a_retry_delay() {
    for transport in [Transport::Http3, Transport::Http2] {
        let mut fake = Fake::start().await;
        let client = fake.client(transport).await;
        let receive = tokio::spawn(async move { client.receive("q", 1, Duration::ZERO, None).await });
        fake.receive().await.respond(Err(refusal(Code::NotFound, "NOT_YET", Some(Duration::ZERO))));
        fake.receive().await.respond(Err(refusal(Code::Unavailable, "NEVER", None)));
        let error = within(receive).await.unwrap().unwrap_err();
        assert!(matches!(error, Error::Unavailable(_)) && error.is_unprocessed(), "{error:?}");
        assert_eq!((error.to_string().as_str(), error.reason()), ("two lines", Some("NEVER")));
    }
}

#[tokio::test]
async fn any_other_status_is_a_transport_failure_that_only_an_idempotent_call_survives() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let answer = async {
        fake.publish().await.respond(Err(Status::not_found("no route")));
        fake.publish().await.respond(published(1, 1));
        fake.receive().await.respond(Err(Status::not_found("no route")));
    };
    let calls =
        async { (client.publish("q", "a").await, client.receive("q", 1, Duration::ZERO, None).await) };
    let ((published, received), ()) = within(async { tokio::join!(calls, answer) }).await;
    assert_eq!(published.map(|it| it.sequence), Ok(1));
    let error = received.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)) && !error.is_unprocessed(), "{error:?}");
}

#[tokio::test]
async fn the_attempts_of_a_call_share_an_id_and_are_numbered() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Auto).await;
    let mut ids = Vec::new();
    for _ in 0..2 {
        let answer = async {
            let mut headers = Vec::new();
            for status in [Status::unavailable("no route"), refusal(Code::NotFound, "NEVER", None)] {
                let call = fake.cancellation().await;
                headers.push(call.metadata.get("bbq-attempt").unwrap().to_str().unwrap().to_owned());
                call.respond(Err(status));
            }
            headers
        };
        let (_, headers) = within(async { tokio::join!(client.cancel_message("q", "job"), answer) }).await;
        let id = headers[0].strip_suffix(".1").unwrap().to_owned();
        assert_eq!(headers[1], format!("{id}.2"));
        ids.push(id);
    }
    assert_ne!(ids[0], ids[1]);
}

#[tokio::test]
async fn a_proxys_page_is_not_read_as_grpc() {
    for status in [200, 404, 502] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let profile = Profile::new(format!("http://{}", listener.local_addr().unwrap()));
        tokio::spawn(async move {
            let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
            while let Some(Ok((_request, mut respond))) = connection.accept().await {
                let head = http::Response::builder().status(status).header("content-type", "text/html");
                let mut body = respond.send_response(head.body(()).unwrap(), false).unwrap();
                body.send_data("<html>sorry</html>".into(), true).unwrap();
            }
        });
        let client = Client::connect_lazily(&profile).unwrap();
        let error = within(client.receive("q", 1, Duration::ZERO, None)).await.unwrap_err();
        assert!(matches!(error, Error::Unavailable(_)) && !error.is_unprocessed(), "{error:?}");
        assert!(error.to_string().contains(&format!("HTTP status {status}")), "{error}");
    }
}
