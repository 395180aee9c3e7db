//! Greedy callers on a follower, which forwards their calls to the leader.

use bbq_client::proto::publish_request::Target;
use bbq_client::proto::{self, QueueSettings};
use bbq_harness::bulk::message;
use bbq_harness::raw::{Raw, channel_at, endpoint};
use bbq_harness::{Setup, within};

use super::tenant;

fn publish(queue: &str, body: Vec<u8>) -> proto::PublishRequest {
    let target = Some(Target::Queue(queue.to_owned()));
    proto::PublishRequest { target, messages: vec![message(body)], ..proto::PublishRequest::default() }
}

/// Unread deliveries fill the flow-control window of a connection to the leader, so other callers must not
/// share that connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumers_that_never_read_do_not_block_other_callers_on_a_follower() {
    /// More than the follower buffers for one stream.
    const LARGE: usize = 256 << 10;
    /// The window of a connection is that of 64 streams.
    const STREAMS: usize = 80;
    // The leader has memory for all the messages, so it resets no call. The follower has small windows.
    let leader = Setup::new().args(&["--set", "memory=2GiB"]).admitting().start().await;
    let follower = Setup::new().args(&["--set", "memory=256MiB"]).joining(&leader).start().await;
    let (raw_client, secret) = tenant(&leader, "unread").await;
    for _ in 0..STREAMS {
        raw_client.queues.clone().publish(publish("unread", vec![b'x'; LARGE])).await.unwrap();
    }
    let small_windows = endpoint(&leader, follower.address).initial_stream_window_size(1024);
    let greedy = Raw::over(&small_windows.connect().await.unwrap(), &secret);
    let mut unread = Vec::new();
    for _ in 0..STREAMS {
        let request = proto::SubscribeRequest {
            queue: "unread".to_owned(),
            max_in_flight: 1,
            ..proto::SubscribeRequest::default()
        };
        unread.push(within("a stream", greedy.queues.clone().subscribe(request)).await.unwrap());
    }
    leader.until_counts("unread", 0, STREAMS as u64).await;

    leader.client().await.create_queue("honest", QueueSettings::default()).await.unwrap();
    let token = leader.profile().token.unwrap();
    let honest = Raw::over(&channel_at(&leader, follower.address).await, &token);
    for _ in 0..20 {
        within(
            "a publish through the follower",
            honest.queues.clone().publish(publish("honest", vec![b'x'; 9])),
        )
        .await
        .unwrap();
    }
    drop(unread);
}
