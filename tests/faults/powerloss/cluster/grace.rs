//! Checks that no fault of a node takes a job away from a plain stream before the grace is over.
//!
//! A generated worker on each node takes jobs from one FIFO queue, and never cancels a stream that holds one. A client
//! does not know when its lease began, but in that queue it cannot have been before the ack of the previous job.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbq_client::{Message, proto};
use bbq_harness::cluster::Cluster;
use bbq_harness::eventually;
use bbq_harness::raw::{self, Raw};
use bbq_types::Receipt;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

const QUEUE: &str = "plain";
const JOBS: usize = 2000;
/// Longer than most elections, so that another worker would get a job that the new leader has released.
const JOB_TIME: Duration = Duration::from_secs(3);
/// The default grace, on a clock that runs a tenth fast.
const GRACE_MIN: Duration = Duration::from_millis(13_500);
/// The same for `http2.keep_alive_timeout_ms`, after which a worker that is cut off has crashed.
const SILENCE_MIN: Duration = Duration::from_millis(6300);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
struct Run {
    receipt: Receipt,
    /// Rises only if an earlier attempt was counted.
    counted_attempt: u32,
    started: Instant,
}

pub struct PlainWorkers {
    runs: Mutex<Vec<Run>>,
    /// By sequence, when its first ack was invoked. Sequence 0 stands for the start.
    acks: Mutex<BTreeMap<u64, Instant>>,
}

impl PlainWorkers {
    /// Fills the queue and starts the workers.
    pub async fn start(cluster: &Cluster, tasks: &mut JoinSet<()>) -> Arc<Self> {
        let client = cluster.client();
        let ordering = proto::Ordering::Fifo.into();
        let settings = proto::QueueSettings { ordering, max_attempts: Some(0), ..Default::default() };
        client.create_queue(QUEUE, settings).await.unwrap();
        client.publish_all(QUEUE, vec![Message::new("job"); JOBS]).await.unwrap();
        let connect = |index| {
            let endpoint = raw::endpoint(cluster.node(0), cluster.address(index))
                .connect_timeout(CALL_TIMEOUT)
                .http2_keep_alive_interval(CALL_TIMEOUT)
                .keep_alive_timeout(2 * SILENCE_MIN);
            Raw::over(&endpoint.connect_lazy(), cluster.profile.token.as_ref().unwrap())
        };
        let nodes: Vec<_> = cluster.indexes().map(connect).collect();
        let workers =
            Arc::new(Self { runs: Mutex::default(), acks: Mutex::new([(0, Instant::now())].into()) });
        for node in &nodes {
            tasks.spawn(Arc::clone(&workers).work(node.clone(), nodes.clone()));
        }
        eventually("a plain worker's first job", async || workers.runs.lock().unwrap().first().copied())
            .await;
        workers
    }

    async fn work(self: Arc<Self>, mut node: Raw, all_nodes: Vec<Raw>) {
        loop {
            sleep(Duration::from_millis(100)).await;
            let request = proto::SubscribeRequest { queue: QUEUE.into(), ..Default::default() };
            let Ok(mut stream) = node.queues.subscribe(request).await else { continue };
            while let Ok(Some(response)) = stream.get_mut().message().await {
                for delivery in response.deliveries {
                    let receipt = delivery.receipt.parse().unwrap();
                    let run = Run { receipt, counted_attempt: delivery.attempt, started: Instant::now() };
                    self.runs.lock().unwrap().push(run);
                    sleep(JOB_TIME).await;
                    self.acks.lock().unwrap().entry(delivery.sequence).or_insert_with(Instant::now);
                    ack(&all_nodes, delivery.receipt).await;
                }
            }
        }
    }

    /// Asserts that no job started too early. Returns the number of jobs.
    pub fn assert_holds(&self) -> usize {
        let mut runs = self.runs.lock().unwrap();
        let acks = self.acks.lock().unwrap();
        runs.sort_by_key(|run| (run.receipt.sequence, run.receipt.attempt));
        let earliest_lease = |run: &Run| {
            let previous_ack = acks.get(&(run.receipt.sequence.0 - 1)).filter(|&&at| at <= run.started);
            *previous_ack.unwrap_or_else(|| panic!("{run:?} started before the previous job was done"))
        };
        for pair in runs.windows(2) {
            let [earlier, later] = pair else { unreachable!() };
            let held = later.started - earliest_lease(later);
            if later.receipt.sequence == earlier.receipt.sequence {
                let least =
                    if later.counted_attempt > earlier.counted_attempt { SILENCE_MIN } else { GRACE_MIN };
                assert!(held >= least, "{earlier:?} lost its lease within {held:?}, to {later:?}");
            }
        }
        runs.len()
    }
}

/// Repeats an ack on one node after the other, until it is answered.
async fn ack(nodes: &[Raw], receipt: String) {
    let request = proto::AckRequest { queue: QUEUE.into(), receipts: vec![receipt], ..Default::default() };
    for mut node in nodes.iter().cycle().cloned() {
        if matches!(timeout(CALL_TIMEOUT, node.queues.ack(request.clone())).await, Ok(Ok(_))) {
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
}
