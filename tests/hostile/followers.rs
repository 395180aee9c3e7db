//! Greedy callers of a node that passes their calls on to the leader.

use bbq_client::proto::publish_request::Target;
use bbq_client::proto::{self, QueueSettings};

use super::stranger;
use crate::support::bulk::message;
use crate::support::raw::{Raw, channel_at};
use crate::support::{Server, Setup, within};

fn publish(queue: &str, body: Vec<u8>) -> proto::PublishRequest {
    let target = Some(Target::Queue(queue.to_owned()));
    proto::PublishRequest { target, messages: vec![message(body)], ..proto::PublishRequest::default() }
}

/// Their unread messages fill a connection to the leader. Nobody else may share it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumers_that_read_nothing_hold_up_no_other_caller_of_their_node() {
    const LARGE: usize = 2 << 20;
    const STREAMS: usize = 30;
    let leader = Server::start().await;
    let follower = Setup::new().args(&["--join", &leader.join_token().await]).start().await;
    let (wire, secret) = stranger(&leader, "unread").await;
    for _ in 0..STREAMS * 3 {
        wire.queues.clone().publish(publish("unread", vec![b'x'; LARGE])).await.unwrap();
    }
    let greedy = Raw::over(&channel_at(&leader, follower.address).await, &secret);
    let mut unread = Vec::new();
    for _ in 0..STREAMS {
        let request = proto::SubscribeRequest {
            queue: "unread".to_owned(),
            max_in_flight: 3,
            ..proto::SubscribeRequest::default()
        };
        unread.push(within("a stream", greedy.queues.clone().subscribe(request)).await.unwrap());
    }
    leader.until_counts("unread", 0, 3 * STREAMS as u64).await;

    leader.client().await.create_queue("honest", QueueSettings::default()).await.unwrap();
    let token = leader.profile().token.unwrap();
    let honest = Raw::over(&channel_at(&leader, follower.address).await, &token);
    for _ in 0..20 {
        within(
            "a publish by way of that node",
            honest.queues.clone().publish(publish("honest", vec![b'x'; 9])),
        )
        .await
        .unwrap();
    }
    drop(unread);
}
