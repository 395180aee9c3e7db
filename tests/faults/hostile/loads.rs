//! Honest clients with default settings, whose load is larger than the server's memory.
//!
//! Each load ends with `kill -9`. The restart must fit into the same memory, and find every message.

use std::ops::Range;
use std::time::Duration;

use bbq_client::proto::{Binding, QueueSettings};
use bbq_client::{Client, Message, Transport};
use bbq_harness::cluster::Cluster;
use bbq_harness::memory::MemoryLimit;
use bbq_harness::{Server, Setup, within};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};

use super::{EXCLUSIVE, MEMORY_MIB, scale};

const QUEUE: &str = "jobs";
const MB: usize = 1_000_000;
/// A producer may be slowed for long on a busy machine.
const DEADLINE: Duration = Duration::from_secs(300);

/// Four producers, two on each transport.
async fn producers(server: &Server) -> Vec<Client> {
    let transports = [Transport::Http3, Transport::Http2].repeat(2);
    join_all(transports.into_iter().map(|transport| server.client_over(transport))).await
}

/// Makes each producer publish `batch` for `calls` times.
async fn publish(producers: &[Client], calls: usize, batch: &[Message]) {
    let produce = async |client: &Client| {
        for _ in 0..calls {
            client.with_deadline(DEADLINE).publish_all(QUEUE, batch.to_vec()).await.expect("published");
        }
    };
    join_all(producers.iter().map(produce)).await;
}

fn incompressible(len: usize) -> Bytes {
    let mut body = vec![0; len];
    rand::fill(&mut body[..]);
    body.into()
}

/// Acks `count` messages, which must all have this `body`.
async fn consume(client: &Client, count: usize, body: &Bytes) {
    let mut subscription = client.subscribe(QUEUE).start().await.unwrap();
    for _ in 0..count {
        let delivery = within("a delivery", subscription.next()).await.unwrap().unwrap();
        assert!(delivery.body() == body, "message {} has another body", delivery.sequence());
        delivery.ack_later();
    }
    subscription.close().await;
}

async fn message_count(client: &Client) -> usize {
    let stats = client.get_queue(QUEUE).await.unwrap().stats.unwrap();
    usize::try_from(stats.ready + stats.scheduled + stats.retrying + stats.leased).unwrap()
}

/// Publishes to a new server within `limit`, kills it, and returns it restarted.
async fn load_and_crash(name: &str, limit: &MemoryLimit, calls: usize, batch: &[Message]) -> Server {
    let mut server = limit.apply(Setup::new()).start().await;
    server.client().await.create_queue(QUEUE, QueueSettings::default()).await.unwrap();
    let producers = producers(&server).await;
    publish(&producers, calls, batch).await;
    let peak = limit.check(&mut server);
    server.kill().await;
    let mut server = server.restart().await;
    assert_eq!(message_count(&server.client().await).await, producers.len() * calls * batch.len());
    println!("{name}: peak {peak} MiB, and {} MiB after a restart", limit.check(&mut server));
    server
}

async fn large_calls_fit(megabytes: usize) {
    let _exclusive = EXCLUSIVE.lock().await;
    let limit = MemoryLimit::new(MEMORY_MIB);
    let body = incompressible(MB);
    let calls = 72 / megabytes * scale();
    let batch = vec![Message::new(body.clone()); megabytes];
    let mut server = load_and_crash(&format!("{megabytes} MB a call"), &limit, calls, &batch).await;
    consume(&server.client().await, 4 * calls * megabytes, &body).await;
    limit.check(&mut server);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_messages_of_many_priorities_for_many_queues_fit() {
    let _exclusive = EXCLUSIVE.lock().await;
    let limit = MemoryLimit::new(128);
    let mut server = limit.apply(Setup::new()).start().await;
    let client = server.client().await.with_deadline(DEADLINE);
    client.create_topic("events").await.unwrap();
    let bind = async |queue: String| {
        client.create_queue(&queue, QueueSettings::default()).await.unwrap();
        let binding = Binding { queue, pattern: "#".to_owned(), ..Binding::default() };
        client.create_binding("events", binding).await.unwrap();
    };
    let queues = (1..1000).map(|number| format!("queue-{number}")).chain([QUEUE.to_owned()]);
    stream::iter(queues).for_each_concurrent(32, bind).await;
    let publish = async |priorities: Range<u32>| {
        let reminder = |priority| Message::new("x").priority(priority).delay(Duration::from_secs(3600));
        client.publish_all_to_topic("events", "key", priorities.map(reminder).collect()).await
    };
    let error = publish(0..10).await.unwrap_err().to_string();
    assert!(error.contains("sub-queues") && error.contains("raise `memory`"), "{error}");
    let mut published = 0;
    for first in (0..10).step_by(2).cycle().take(10 * scale()) {
        match publish(first..first + 2).await {
            Ok(_) => published += 2,
            // The long run reaches the limit on the index of 10,000 sub-queues.
            Err(error) if published >= 20 && error.to_string().contains("no room for more delayed") => break,
            Err(error) => panic!("{error}"),
        }
    }
    let peak = limit.check(&mut server);
    server.kill().await;
    let mut server = server.restart().await;
    assert_eq!(message_count(&server.client().await).await, published);
    println!("many sub-queues: peak {peak} MiB, and {} MiB after a restart", limit.check(&mut server));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_budget_follows_the_limit_and_is_reported() {
    let limit = MemoryLimit::new(200);
    let server = limit.apply(Setup::new()).start().await;
    server.process.stderr.contains("the memory budget is 200 MiB").await;
    assert_eq!(server.metric("bbq_memory_budget_bytes").await, Some(f64::from(200 << 20)));
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn four_producers_with_1_mb_a_call_fit() {
        large_calls_fit(1).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn four_producers_with_12_mb_a_call_fit() {
        large_calls_fit(12).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn more_delayed_messages_than_memory_could_track_fit() {
        let _exclusive = EXCLUSIVE.lock().await;
        let limit = MemoryLimit::new(if scale() == 1 { 128 } else { MEMORY_MIB });
        let reminder =
            |_| Message::new("reminder").delay(Duration::from_secs(rand::random_range(3600..86_400)));
        let batch: Vec<_> = (0..1000).map(reminder).collect();
        load_and_crash("delayed messages", &limit, 60 * scale(), &batch).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn each_node_of_a_cluster_fits_while_a_snapshot_is_sent() {
        let _exclusive = EXCLUSIVE.lock().await;
        let limits = [(); 3].map(|()| MemoryLimit::new(MEMORY_MIB));
        let setup = |index: usize| limits[index].apply(Cluster::new_setup());
        let mut cluster = Cluster::start_from(vec![setup(0)], &[]).await;
        cluster.client().create_queue(QUEUE, QueueSettings::default()).await.unwrap();
        let producers = [(); 4].map(|()| cluster.client());
        let calls = 2 * scale();
        let batch = vec![Message::new(incompressible(MB)); 12];
        publish(&producers, calls, &batch).await;
        let join = async {
            for index in 1..3 {
                cluster.join_with(setup(index)).await;
            }
            cluster.until_settled().await;
        };
        tokio::join!(join, publish(&producers, calls, &batch));
        publish(&producers, calls, &batch).await;
        for (index, limit) in limits.iter().enumerate() {
            println!("node {}: peak {} MiB", index + 1, limit.check(cluster.node_mut(index)));
        }
        for index in cluster.indexes() {
            cluster.node_mut(index).kill().await;
        }
        for index in cluster.indexes() {
            cluster.launch(index);
        }
        cluster.until_settled().await;
        assert_eq!(message_count(&cluster.client()).await, 3 * producers.len() * calls * batch.len());
        for (index, limit) in limits.iter().enumerate() {
            println!("node {}: peak {} MiB after a restart", index + 1, limit.check(cluster.node_mut(index)));
        }
    }
}
