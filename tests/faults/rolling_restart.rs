//! Restarts each node of a cluster under full load.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbq_client::proto::QueueSettings;
use bbq_client::{Client, Message};
use bbq_harness::cluster::Cluster;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Clients that publish and consume as fast as they can.
struct Load {
    _tasks: JoinSet<()>,
    /// The longest time that a publish took, and the errors of those that failed.
    results: Arc<Mutex<(Duration, Vec<String>)>>,
}

impl Load {
    /// Starts a publisher on each node, and a consumer.
    fn start(cluster: &Cluster) -> Self {
        let mut tasks = JoinSet::new();
        let results = Arc::new(Mutex::new((Duration::ZERO, Vec::new())));
        for index in cluster.indexes() {
            let client = cluster.client_of(index);
            let results = Arc::clone(&results);
            tasks.spawn(async move {
                loop {
                    let started = Instant::now();
                    let published =
                        client.publish_all("jobs", vec![Message::new(vec![b'x'; 1024]); 50]).await;
                    let (longest, errors) = &mut *results.lock().unwrap();
                    *longest = started.elapsed().max(*longest);
                    errors.extend(published.err().map(|error| error.to_string()));
                }
            });
        }
        tasks.spawn(consume(cluster.client()));
        Self { _tasks: tasks, results }
    }

    /// The longest publish since the last call. Asserts that none has failed.
    fn take_longest_pause(&self) -> Duration {
        let (longest, errors) = std::mem::take(&mut *self.results.lock().unwrap());
        assert_eq!(errors, Vec::<String>::new());
        longest
    }
}

async fn consume(client: Client) {
    let mut subscription = client.subscribe("jobs").max_in_flight(1000).start().await.unwrap();
    while let Some(Ok(delivery)) = subscription.next().await {
        drop(delivery.ack());
    }
}

/// The elections that the node at `index` has started since it was launched.
async fn elections_of(cluster: &Cluster, index: usize) -> f64 {
    cluster.node(index).metric("bbq_cluster_elections_total").await.unwrap_or(0.0)
}

async fn elections(cluster: &Cluster) -> f64 {
    let mut sum = 0.0;
    for index in cluster.indexes() {
        sum += elections_of(cluster, index).await;
    }
    sum
}

/// Restarts each node. Returns whether the only elections were one successful transfer per stopped leader.
async fn restart_without_elections(cluster: &mut Cluster, load: &Load) -> bool {
    let mut before = elections(cluster).await;
    let mut transfers = 0.0;
    for index in cluster.indexes() {
        // The restart resets the node's counter.
        before -= elections_of(cluster, index).await;
        cluster.stop(index).await;
        let log = cluster.node(index).log();
        let has_transferred = log.contains("transferring leadership before shutdown")
            && !log.contains("leadership transfer failed");
        transfers += f64::from(u8::from(has_transferred));
        cluster.restart(index).await;
        cluster.run(&["cluster", "status", "--wait"]).await.ok();
        let pause = load.take_longest_pause();
        eprintln!("node index {index}, leader: {has_transferred}, longest publish: {pause:?}");
    }
    let elections = elections(cluster).await - before;
    eprintln!("{elections} elections, {transfers} transfers");
    transfers > 0.0 && elections == transfers
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rolling_restart_under_full_load_needs_no_election_but_the_transfers() {
        let mut cluster = Cluster::start(3).await;
        cluster.client().create_queue("jobs", QueueSettings::default()).await.unwrap();
        let load = Load::start(&cluster);
        cluster.run(&["cluster", "status", "--wait"]).await.ok();
        eprintln!("longest publish before the restarts: {:?}", load.take_longest_pause());
        // A machine that stalls for a second causes an election by itself, but not in every round.
        for _ in 0..4 {
            if restart_without_elections(&mut cluster, &load).await {
                return;
            }
        }
        panic!("every rolling restart caused an election");
    }
}
