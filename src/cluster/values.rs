//! Repair of single values in blob files. The node keeps voting and serving meanwhile, and only the reads that need
//! the value wait.
//!
//! It first tries the value's parity, and then asks its peers, on a connection of its own: one frame with a
//! [`ValueRequest`] for each value, and one frame back.
//!
//! Invariant: a message is marked as lost only after every other voter has reported its own copy as damaged.

use std::collections::BTreeSet;
use std::time::Duration;

use bbq_raft::{ClusterConfig, Node};
use bbq_store::{IfMissing, Replaced, ValueCopy, ValueRepair, ValueRequest};
use bbq_transport::nodes::Link;
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::peers::{PeerConnections, Purpose};

/// The least time between two rounds. A read of a value that is about to be removed fails until then.
const ROUND_PAUSE: Duration = Duration::from_millis(20);
/// The time after which values that are still damaged are tried again.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a peer may take to accept the connection, or to answer.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a node warns that it still lacks a value.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Replaces the values that this node finds damaged. Returns when the store has closed.
pub(super) async fn repair_when_needed(
    peers: &PeerConnections,
    config: &watch::Receiver<ClusterConfig>,
    repair: &ValueRepair,
) {
    metrics::counter!("bbq_repaired_values_total").increment(0);
    metrics::counter!("bbq_messages_lost_total").increment(0);
    // The keys of the values that the last round has left damaged.
    let mut waiting = BTreeSet::new();
    let mut warn_at = None;
    loop {
        metrics::gauge!("bbq_damaged_values").set(waiting.len() as f64);
        tokio::select! {
            () = repair.until_found(&waiting) => {}
            () = sleep(RETRY_DELAY), if !waiting.is_empty() => {}
        }
        let store = repair.clone();
        // A failure of the state database stops the node by another path.
        let Ok(Ok(requests)) = spawn_blocking(move || store.requests()).await else { return };
        let mut unrepaired = Vec::new();
        for request in requests {
            // A local repair is tried once. After that, only a peer can help.
            if waiting.contains(request.key()) || !correct(repair, &request).await {
                unrepaired.push(request);
            }
        }
        let config = config.borrow().clone();
        let unrepaired = fetch(peers, &config, repair, unrepaired).await;
        waiting = unrepaired.iter().map(|request| request.key().to_vec()).collect();

        if waiting.is_empty() {
            warn_at = None;
        } else if Instant::now() >= *warn_at.get_or_insert(Instant::now() + WARNING_INTERVAL) {
            // No peer has supplied a good copy for a whole interval.
            warn_at = None;
            let queues: BTreeSet<_> =
                unrepaired.iter().map(|request| &request.queue).filter(|it| !it.is_empty()).collect();
            tracing::error!(
                ?queues,
                "damaged data cannot be repaired, so these queues wait. In a cluster, start or remove the nodes \
                 that are down or far behind. If none is, purge the queues or restore a backup"
            );
        }
        sleep(ROUND_PAUSE).await;
    }
}

/// Repairs a value without help. Returns whether that has worked.
async fn correct(repair: &ValueRepair, request: &ValueRequest) -> bool {
    let store = repair.clone();
    let owned = request.clone();
    let corrected = spawn_blocking(move || store.correct(&owned)).await.ok().flatten();
    // Even without a copy, a value can be replaced if nothing needs it any more.
    let replaced = repair.replace(request, Vec::from_iter(corrected), IfMissing::Wait).await;
    replaced.map(|replaced| report(request, replaced, "this node")).is_some()
}

/// Repairs values with the copies of all peers. Returns the requests that are left.
async fn fetch(
    peers: &PeerConnections,
    config: &ClusterConfig,
    repair: &ValueRepair,
    requests: Vec<ValueRequest>,
) -> Vec<ValueRequest> {
    if requests.is_empty() {
        return requests;
    }
    let members = peers.members.peers();
    // A member that the configuration doesn't list yet may be a voter too.
    let is_learner = |id| {
        config.nodes.iter().any(|node| node.id == id)
            && !config.voters.contains(&id)
            && !config.voters_outgoing.contains(&id)
    };
    let mut sources = join_all(members.iter().map(|node| Source::connect(peers, node))).await;
    let mut unrepaired = Vec::new();
    for request in requests {
        let answers = join_all(sources.iter_mut().map(|source| source.ask(&request))).await;
        // A learner may never answer: it may be waiting for a snapshot that needs this very value.
        let has_bad_copy = |(node, answer): (&Node, &Option<ValueCopy>)| {
            answer.as_ref().map_or(is_learner(node.id), |copy| copy.is_damaged)
        };
        let is_hopeless =
            members.len() + 1 >= config.nodes.len() && members.iter().zip(&answers).all(has_bad_copy);
        let if_missing = if is_hopeless { IfMissing::MarkLost } else { IfMissing::Wait };
        match repair.replace(&request, answers.into_iter().flatten().collect(), if_missing).await {
            Some(replaced) => report(&request, replaced, "the other nodes"),
            None => unrepaired.push(request),
        }
    }
    unrepaired
}

fn report(request: &ValueRequest, Replaced { lost }: Replaced, source: &str) {
    let queue = &request.queue;
    let Some((first, last)) = lost.first().zip(lost.last()) else {
        metrics::counter!("bbq_repaired_values_total").increment(1);
        tracing::warn!(queue, source, "repaired damaged data; nothing is lost. Check the disk");
        return;
    };
    if request.is_for_payloads() {
        tracing::error!(
            queue,
            count = lost.len(),
            "damaged results or error texts cannot be repaired, and no intact copy exists. Their jobs keep their \
             outcomes, with result_dropped. Check the disk; damaged bytes that could be read are in bodies/*.damaged"
        );
        return;
    }
    metrics::counter!("bbq_messages_lost_total").increment(lost.len() as u64);
    tracing::error!(
        queue,
        messages = lost.len(),
        first = first.0,
        last = last.0,
        "damaged messages cannot be repaired, and no intact copy exists. When their turn comes, they become \
         dead letters without a body. Check the disk; damaged bytes that could be read are in bodies/*.damaged"
    );
}

/// A peer that is asked for copies. After a failure it is not asked again in this round.
struct Source {
    id: u64,
    connection: Option<Link>,
}

impl Source {
    async fn connect(peers: &PeerConnections, node: &Node) -> Self {
        let connection = timeout(PEER_TIMEOUT, peers.connect(node, Purpose::Values)).await;
        Self { id: node.id, connection: connection.ok().and_then(Result::ok) }
    }

    async fn ask(&mut self, request: &ValueRequest) -> Option<ValueCopy> {
        let mut connection = self.connection.take()?;
        let exchange = async {
            connection.writer.send(Bytes::from(request.encode())).await?;
            anyhow::Ok(connection.reader.receive().await?)
        };
        let answer = timeout(PEER_TIMEOUT, exchange).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let answer =
            answer.inspect_err(|error| tracing::debug!(self.id, "no copy of a value: {error:#}")).ok()?;
        self.connection = Some(connection);
        ValueCopy::decode(&answer)
    }
}

/// Answers a member's requests until the member closes the link or falls silent.
pub(super) async fn serve(repair: ValueRepair, mut link: Link) -> anyhow::Result<()> {
    while let Ok(request) = link.reader.receive().await {
        let store = repair.clone();
        let answer = spawn_blocking(move || store.answer(&request)).await?;
        // The member stops waiting after this time.
        timeout(PEER_TIMEOUT, link.writer.send(Bytes::from(answer))).await??;
    }
    Ok(())
}
