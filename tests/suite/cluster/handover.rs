//! Planned changes of a cluster, as generated clients see them. Those repeat no call.

use std::time::Duration;

use bbq_client::proto::{self, publish_request::Target};
use bbq_harness::cluster::Cluster;
use bbq_harness::raw::{self, Raw};
use bbq_harness::{eventually, wire_h3, within};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use tower::{Service as _, ServiceExt as _};

/// No test lasts long enough to be ended by these.
const PATIENT: [&str; 3] =
    ["limits.upload_idle_ms=600000", "broker.session_grace_ms=3600000", "drain_timeout_ms=600000"];

/// Starts `nodes` with the FIFO queue `q`.
async fn start(nodes: usize) -> Cluster {
    let cluster = Cluster::start_with(nodes, &PATIENT).await;
    let settings = proto::QueueSettings { ordering: proto::Ordering::Fifo.into(), ..Default::default() };
    cluster.client().create_queue("q", settings).await.unwrap();
    cluster
}

async fn connect(cluster: &Cluster, index: usize) -> Raw {
    Raw::with_token(cluster.node(index), cluster.profile.token.as_ref().unwrap()).await
}

fn publish_request(bytes: usize) -> proto::PublishRequest {
    let message = bbq_client::Message::new(vec![b'x'; bytes]).into();
    proto::PublishRequest {
        target: Some(Target::Queue("q".into())),
        messages: vec![message],
        ..Default::default()
    }
}

fn ack_request(delivery: proto::Delivery) -> proto::AckRequest {
    proto::AckRequest { queue: "q".into(), receipts: vec![delivery.receipt], ..Default::default() }
}

async fn subscribe(node: &mut Raw) -> Streaming<proto::SubscribeResponse> {
    let request = proto::SubscribeRequest { queue: "q".into(), ..Default::default() };
    eventually("a stream", async || node.queues.subscribe(request.clone()).await.ok()).await.into_inner()
}

/// A Publish call whose headers have been sent, but not its body.
struct BegunPublish {
    upload: mpsc::UnboundedSender<Result<Frame<Bytes>, Status>>,
    response: tonic::transport::channel::ResponseFuture,
}

impl BegunPublish {
    async fn start(mut channel: Channel, token: &str) -> Self {
        let (upload, frames) = mpsc::unbounded_channel();
        let request = http::Request::post("/bbq.v1.QueueService/Publish")
            .header("content-type", "application/grpc")
            .header("authorization", format!("Bearer {token}"))
            .body(Body::new(StreamBody::new(UnboundedReceiverStream::new(frames))));
        Self { upload, response: channel.ready().await.unwrap().call(request.unwrap()) }
    }

    /// Sends the body, and asserts that the call succeeds.
    async fn finish(self) {
        self.upload.send(Ok(Frame::data(wire_h3::message(&publish_request(1)).into()))).unwrap();
        drop(self.upload);
        let response = self.response.await.unwrap().into_body().collect().await.unwrap();
        assert_eq!(response.trailers().expect("the call has failed")["grpc-status"], "0");
    }
}

/// The next delivery, or the status with which the stream ends.
async fn next(stream: &mut Streaming<proto::SubscribeResponse>) -> Result<proto::Delivery, Code> {
    let delivery = async {
        loop {
            let mut response = stream.message().await.map_err(|status| status.code())?.ok_or(Code::Ok)?;
            if let Some(delivery) = response.deliveries.pop() {
                return Ok(delivery);
            }
        }
    };
    within("a delivery or the end of the stream", delivery).await
}

async fn stats(cluster: &Cluster) -> proto::QueueStats {
    cluster.client().get_queue("q").await.unwrap().stats.unwrap()
}

async fn elections(cluster: &Cluster) -> f64 {
    let counts = join_all(cluster.nodes().map(|node| node.metric("bbq_cluster_elections_total"))).await;
    counts.into_iter().flatten().sum()
}

/// Hands over to each node in turn, while all get publishes. Returns the errors of those.
async fn publish_through_handovers(cluster: &Cluster) -> Vec<Status> {
    let done = CancellationToken::new();
    let publish = async |mut node: Raw, bytes| {
        while !done.is_cancelled() {
            node.queues.publish(publish_request(bytes)).await?;
        }
        Ok::<_, Status>(())
    };
    let mut publishers = Vec::new();
    for index in cluster.indexes() {
        let node = connect(cluster, index).await;
        publishers.extend([1, 1, 70_000].map(|bytes| publish(node.clone(), bytes)));
    }
    let hand_over = async {
        for _ in cluster.indexes() {
            cluster.make_leader((cluster.leader().await + 1) % 3).await;
        }
        done.cancel();
    };
    let (results, ()) = tokio::join!(join_all(publishers), hand_over);
    results.into_iter().filter_map(Result::err).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handover_fails_no_publish_on_any_node() {
    let cluster = start(3).await;
    // A machine that stalls causes an election by itself, which may fail calls.
    for _ in 0..5 {
        let before = elections(&cluster).await;
        let errors = publish_through_handovers(&cluster).await;
        if errors.is_empty() {
            return;
        }
        assert!(elections(&cluster).await > before + 3.0, "{errors:?}");
    }
    panic!("every round had an unplanned election");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_keeps_its_place_through_a_handover_and_its_worker_can_leave() {
    let cluster = start(3).await;
    cluster.client().publish_all("q", ["1", "2", "3"].map(bbq_client::Message::new).to_vec()).await.unwrap();
    let mut node = connect(&cluster, 0).await;
    let mut first = subscribe(&mut node).await;
    let job = next(&mut first).await.unwrap();
    cluster.make_leader((cluster.leader().await + 1) % 3).await;
    assert_eq!(next(&mut first).await, Err(Code::Unavailable));

    assert!(cluster.run(&["explain", "q", "1"]).await.ok().contains("left to settle or extend"));
    let mut second = subscribe(&mut node).await;
    assert_eq!(node.queues.ack(ack_request(job)).await.unwrap().into_inner().failures, []);
    let job = next(&mut second).await.unwrap();
    assert_eq!(job.sequence, 2);
    node.queues.ack(proto::AckRequest { leave: true, ..ack_request(job) }).await.unwrap();
    assert_eq!(next(&mut second).await, Err(Code::Ok));
    assert_eq!(stats(&cluster).await.ready, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_can_leave_with_a_nack_or_a_transaction() {
    let cluster = start(1).await;
    cluster.client().publish_all("q", ["1", "2"].map(bbq_client::Message::new).to_vec()).await.unwrap();
    let mut node = connect(&cluster, 0).await;

    let mut stream = subscribe(&mut node).await;
    let receipts = vec![next(&mut stream).await.unwrap().receipt];
    let action = proto::NackAction::Unstarted.into();
    let nack = proto::NackRequest { queue: "q".into(), receipts, action, leave: true, ..Default::default() };
    node.queues.nack(nack).await.unwrap();
    assert_eq!(next(&mut stream).await, Err(Code::Ok));

    let mut stream = subscribe(&mut node).await;
    let acks = vec![proto::AckRequest { leave: true, ..ack_request(next(&mut stream).await.unwrap()) }];
    node.queues.transact(proto::TransactRequest { acks, ..Default::default() }).await.unwrap();
    assert_eq!(next(&mut stream).await, Err(Code::Ok));
}

/// Makes a Receive call on the node at `index`, and asserts that `change` ends it without an error.
async fn assert_ends_a_long_poll(cluster: &Cluster, index: usize, change: impl Future<Output = ()>) {
    let mut node = connect(cluster, index).await;
    let wait = Duration::from_secs(60).try_into().ok();
    let poll = node.queues.receive(proto::ReceiveRequest { queue: "q".into(), wait, ..Default::default() });
    let change = async {
        eventually("a consumer", async || (stats(cluster).await.consumers == 1).then_some(())).await;
        change.await;
    };
    assert_eq!(tokio::join!(poll, change).0.unwrap().into_inner().deliveries, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_poll_returns_empty_at_a_handover_and_when_its_follower_stops() {
    let cluster = start(3).await;
    cluster.make_leader(0).await;
    assert_ends_a_long_poll(&cluster, 0, cluster.make_leader(1)).await;
    assert_ends_a_long_poll(&cluster, 2, cluster.make_leader(0)).await;
    assert_ends_a_long_poll(&cluster, 2, async { cluster.node(2).signal(Signal::TERM) }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_follower_ends_its_streams_lets_an_upload_finish_and_does_not_take_over() {
    let mut cluster = start(3).await;
    cluster.make_leader(0).await;
    let transfer = proto::TransferLeaderRequest { node_id: cluster.node_id(1).await };
    let token = cluster.profile.token.clone().unwrap();
    let channel = raw::channel(cluster.node(1)).await;
    let mut node = Raw::over(&channel, &token);
    node.queues.publish(publish_request(1)).await.unwrap();

    let publish = BegunPublish::start(channel, &token).await;
    let mut stream = subscribe(&mut node).await;
    next(&mut stream).await.unwrap();
    cluster.node(1).signal(Signal::TERM);
    assert_eq!(next(&mut stream).await, Err(Code::Unavailable));
    connect(&cluster, 0).await.cluster.transfer_leader(transfer).await.unwrap_err();
    publish.finish().await;
    assert!(cluster.until_exited(1).await.success());
    cluster.node(0).until_counts("q", 1, 1).await;
}

/// Such a node still counts as reachable. It would hold up all calls, and depose the leader when it thaws.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_handover_begins_towards_a_node_that_has_just_frozen() {
    let cluster = start(3).await;
    cluster.make_leader(0).await;
    let node_id = cluster.node_id(1).await;
    let mut node = connect(&cluster, 0).await;

    cluster.node(1).pause().await;
    // During this call, the leader reads what the frozen node has still sent.
    eventually("a publish", async || node.queues.publish(publish_request(1)).await.ok()).await;
    let begun = format!("handing over the leadership to={node_id}");
    let begun_before = cluster.node(0).log().matches(&begun).count();
    node.cluster.transfer_leader(proto::TransferLeaderRequest { node_id }).await.unwrap_err();
    assert_eq!(cluster.node(0).log().matches(&begun).count(), begun_before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_upload_holds_up_no_other_call_and_a_held_long_poll_does_not_wait_again() {
    let cluster = start(3).await;
    cluster.make_leader(0).await;
    cluster.client().create_queue("empty", proto::QueueSettings::default()).await.unwrap();
    let token = cluster.profile.token.clone().unwrap();
    let channel = raw::channel(cluster.node(0)).await;
    let mut node = Raw::over(&channel, &token);
    node.queues.publish(publish_request(1)).await.unwrap();
    let poll = async || {
        let wait = Duration::from_secs(60).try_into().ok();
        let mut request =
            tonic::Request::new(proto::ReceiveRequest { queue: "empty".into(), wait, ..Default::default() });
        request.set_timeout(Duration::from_secs(50));
        node.clone().queues.receive(request).await
    };
    let until_polling = async || {
        let stats = async || cluster.client().get_queue("empty").await.unwrap().stats.unwrap();
        eventually("a consumer", async || (stats().await.consumers == 1).then_some(())).await;
    };

    // A handover waits twice for begun calls, and holds new ones the second time. Each wait begins by ending the polls.
    let first = BegunPublish::start(channel.clone(), &token).await;
    let calls = async {
        poll().await.unwrap();
        let second = BegunPublish::start(channel.clone(), &token).await;
        tokio::join!(poll(), until_polling().then(|()| first.finish())).0.unwrap();
        // The second upload never arrives, and `drain_timeout_ms` is longer than the test.
        let mut publisher = node.clone();
        let (polled, published) = tokio::join!(poll(), publisher.queues.publish(publish_request(1)));
        assert!(polled.is_ok() && published.is_ok(), "{polled:?} {published:?}");
        assert_eq!(cluster.leader().await, 1);
        drop(second);
    };
    tokio::join!(calls, until_polling().then(|()| cluster.make_leader(1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_outlasts_its_grace_is_logged() {
    let mut cluster = start(1).await;
    let mut node = connect(&cluster, 0).await;
    node.queues.publish(publish_request(1)).await.unwrap();
    let mut stream = subscribe(&mut node).await;
    next(&mut stream).await.unwrap();
    cluster.kill(0).await;
    cluster.configure(0, |setup| setup.args(&["--set", "broker.session_grace_ms=1"]));
    cluster.restart(0).await;
    cluster.until_logged(0, "raise broker.session_grace_ms").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_lasting_lack_of_a_leader_is_a_warning() {
    let mut cluster = start(3).await;
    for index in [1, 2] {
        cluster.make_leader(index).await;
    }
    let log = cluster.until_logged(1, "no leader is known").await;
    let is_warning = |line: &&str| line.contains("no leader is known") && line.contains("WARN");
    assert_eq!(log.lines().find(is_warning), None);
    for index in [1, 2] {
        cluster.kill(index).await;
    }
    cluster.until_logged(0, "the cluster has had no leader for 5 s").await;
}
