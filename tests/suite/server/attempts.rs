//! An attempt that arrives after a later attempt of its call must not undo what the client has done since.

use bbq_client::{Message, proto};
use bbq_harness::Server;
use bbq_harness::raw::{Raw, assert_invalid_field, expect_status};
use tonic::{Code, Request};

fn attempt<T: Clone>(header: &str, message: &T) -> Request<T> {
    let mut request = Request::new(message.clone());
    request.metadata_mut().insert("bbq-attempt", header.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_delete_or_cancel_spares_what_was_created_since() {
    let server = Server::start().await;
    let client = server.client().await;
    let mut raw = Raw::connect(&server).await;
    let delete = proto::DeleteQueueRequest { name: "q".to_owned() };
    let cancel = proto::CancelMessageRequest { queue: "q".to_owned(), id: "job".to_owned(), sequence: 0 };

    client.ensure_queue("q").await.unwrap();
    raw.admin.delete_queue(attempt("delete.2", &delete)).await.unwrap();
    client.ensure_queue("q").await.unwrap();
    // An attempt that fails is an answer too.
    assert_eq!(
        expect_status(raw.queues.cancel_message(attempt("cancel.2", &cancel)).await).0,
        Code::NotFound
    );
    client.publish("q", Message::new("x").id("job")).await.unwrap();

    for (code, reason, _, message) in [
        expect_status(raw.admin.delete_queue(attempt("delete.1", &delete)).await),
        expect_status(raw.queues.cancel_message(attempt("cancel.1", &cancel)).await),
    ] {
        assert_eq!((code, reason.as_str()), (Code::Aborted, "ATTEMPT_SUPERSEDED"), "{message}");
    }
    server.until_counts("q", 1, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_header_is_refused() {
    let server = Server::start().await;
    let mut raw = Raw::connect(&server).await;
    for header in ["", "a", "a.", ".1", "a.0", "a.-1", "a.99999999999999999999"] {
        let response = raw.admin.get_server(attempt(header, &proto::GetServerRequest {})).await;
        assert_invalid_field(response, "bbq-attempt");
    }
}
