//! Every error says whether its call may have changed something.

use bbq_client::proto::{self, QueueSettings};
use bbq_harness::Server;
use bbq_harness::raw::Raw;
use tonic::Status;
use tonic_types::StatusExt as _;

/// The reason and `applied`.
fn details(status: &Status) -> (String, String) {
    let info = status.get_details_error_info().unwrap();
    (info.reason, info.metadata["applied"].clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_that_stops_halfway_does_not_claim_that_nothing_was_applied() {
    let server = Server::start().await;
    let client = server.client().await;
    client.ensure_queue("from").await.unwrap();
    client.publish_all("from", vec!["a".into(), "b".into()]).await.unwrap();
    let request = proto::RedriveMessagesRequest {
        queue: "from".to_owned(),
        target_queue: "to".to_owned(),
        ..Default::default()
    };
    let mut raw = Raw::connect(&server).await;
    let mut redrive = async || -> Result<(), Status> {
        let first = raw.admin.redrive_messages(request.clone()).await?.into_inner();
        let page_token = first.next_page_token;
        raw.admin.redrive_messages(proto::RedriveMessagesRequest { page_token, ..request.clone() }).await?;
        Ok(())
    };
    assert_eq!(details(&redrive().await.unwrap_err()), ("QUEUE_NOT_FOUND".to_owned(), "no".to_owned()));
    client.create_queue("to", QueueSettings { max_messages: 1, ..Default::default() }).await.unwrap();
    assert_eq!(details(&redrive().await.unwrap_err()), ("QUEUE_FULL".to_owned(), "unknown".to_owned()));
}
