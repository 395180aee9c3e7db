//! Writes what other nodes do to the log and the audit log: joins, snapshots, refusals and outages.
//!
//! Invariant: non-members can cause only a bounded number of lines per minute in the log, and per second in the
//! audit log.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use bbq_broker::wall_clock;
use bbq_raft::Node;
use bbq_telemetry::audit::{AuditEntry, AuditLog, Class};
use bbq_transport::nodes::RemoteNode;
use tokio::time::Instant;

/// The minimum time between two equal warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The number of different warnings of one kind per [`WARNING_INTERVAL`].
const WARNINGS_MAX: usize = 32;
/// How long connections to a member must have failed before that is a warning. A restart takes less.
const FAILURE_DURATION_MIN: Duration = Duration::from_secs(4);
/// How long the cluster's status names an old copy of a member. A copy that runs connects every few seconds.
const COPY_SHOWN_FOR: Duration = Duration::from_secs(60);

/// The kind of an outbound connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Attempt {
    /// A connection that only members may open.
    Link,
    /// A query, which succeeds even if the peer refuses this node's links.
    Query,
}

/// Lets each topic pass once per [`WARNING_INTERVAL`].
#[derive(Default)]
struct Throttle(HashMap<String, Instant>);

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Due,
    Repeated,
    /// The topic is new, but too many others have passed.
    Flood,
}

impl Throttle {
    fn check(&mut self, topic: &str) -> Verdict {
        self.0.retain(|_, at| at.elapsed() < WARNING_INTERVAL);
        if self.0.contains_key(topic) {
            Verdict::Repeated
        } else if self.0.len() >= WARNINGS_MAX {
            Verdict::Flood
        } else {
            self.0.insert(topic.to_owned(), Instant::now());
            Verdict::Due
        }
    }
}

#[derive(Default)]
struct State {
    /// Separate from `warnings`, so that non-members cannot suppress those.
    refusals: Throttle,
    warnings: Throttle,
    /// Since when connections to a member have failed, by its id and whether it refuses them.
    failing_since: HashMap<(u64, bool), Instant>,
    /// The address of the latest old copy of a member, and when it was refused.
    copies: HashMap<u64, (String, Instant)>,
}

pub(super) struct PeerLog {
    audit: Option<Arc<AuditLog>>,
    state: Mutex<State>,
}

/// The start of a public key, in hex.
fn fingerprint(public_key: &[u8]) -> String {
    public_key.iter().take(8).fold(String::new(), |mut text, byte| {
        _ = write!(text, "{byte:02x}");
        text
    })
}

fn entry<'a>(call: &'a str, peer: &'a str, detail: &'a str) -> AuditEntry<'a> {
    let time = SystemTime::UNIX_EPOCH + Duration::from_millis(wall_clock().0);
    AuditEntry { peer, detail: Some(detail), ..AuditEntry::new(time, call, "OK") }
}

impl PeerLog {
    pub(super) fn new(audit: Option<Arc<AuditLog>>) -> Self {
        Self { audit, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn joined(&self, node: &Node, remote: &RemoteNode) {
        let key = fingerprint(&remote.public_key);
        tracing::info!(node = node.id, address = node.address, key, "a node joined the cluster");
        self.audit("JoinCluster", node.id, remote, &format!("key {key}, address {}", node.address));
    }

    pub(super) fn sending_snapshot(&self, node: u64, remote: &RemoteNode) {
        tracing::info!(node, peer = %remote.address, "sending a snapshot");
        self.audit("SendSnapshot", node, remote, &format!("key {}", fingerprint(&remote.public_key)));
    }

    fn audit(&self, call: &str, node: u64, remote: &RemoteNode, detail: &str) {
        if let Some(audit) = &self.audit {
            let node = node.to_string();
            let peer = remote.address.to_string();
            audit.write(Class::Change, AuditEntry { object: Some(&node), ..entry(call, &peer, detail) });
        }
    }

    /// Records that a connection or a join of `remote` was refused.
    pub(super) fn refused(&self, remote: &RemoteNode, reason: &str) {
        let key = fingerprint(&remote.public_key);
        let peer = remote.address.to_string();
        let detail = format!("key {key}: {reason}");
        metrics::counter!("bbq_cluster_refusals_total").increment(1);
        match self.state().refusals.check(&detail) {
            Verdict::Due => tracing::warn!(peer, key, "refused a node: {reason}"),
            Verdict::Repeated => return,
            Verdict::Flood => {}
        }
        if let Some(audit) = &self.audit {
            let entry = AuditEntry { outcome: "PERMISSION_DENIED", ..entry("RefuseNode", &peer, &detail) };
            audit.write(Class::RefusedNode, entry);
        }
    }

    /// Records that `remote` was refused, because it runs at `address` on an old copy of the data of `member`.
    pub(super) fn refused_copy(&self, remote: &RemoteNode, member: &Node, address: &str) {
        metrics::counter!("bbq_cluster_old_copies_total").increment(1);
        self.state().copies.insert(member.id, (address.to_owned(), Instant::now()));
        let reason = format!(
            "node {} has moved to {}, so the server at {address} runs on an old copy of its data directory; stop \
             that server, and delete the copy",
            member.id, member.address
        );
        self.refused(remote, &reason);
    }

    /// The address at which an old copy of the member `node` has recently run.
    pub(super) fn copy_of(&self, node: u64) -> Option<String> {
        let state = self.state();
        let (address, refused_at) = state.copies.get(&node)?;
        (refused_at.elapsed() < COPY_SHOWN_FOR).then(|| address.clone())
    }

    /// Logs `warning` unless it was logged recently.
    pub(super) fn warn_rarely(&self, warning: &str) {
        if self.state().warnings.check(warning) == Verdict::Due {
            tracing::warn!("{warning}");
        }
    }

    /// The nodes to which the last attempt to connect has failed.
    pub(super) fn unreachable(&self) -> Vec<u64> {
        self.state().failing_since.keys().map(|&(node, _)| node).collect()
    }

    /// Records an attempt to connect to `node`, and warns if the attempts keep failing.
    pub(super) fn attempted(&self, node: &Node, attempt: Attempt, error: Option<&io::Error>) {
        let Node { id, address, .. } = node;
        let mut state = self.state();
        let Some(error) = error else {
            if attempt == Attempt::Link {
                state.failing_since.remove(&(*id, true));
            }
            let since = state.failing_since.remove(&(*id, false));
            if since.is_some() && state.warnings.0.remove(&format!("{id} false")).is_some() {
                tracing::info!(node = id, address, "a node can be reached again");
            }
            return;
        };
        let is_refusal = error.kind() == io::ErrorKind::PermissionDenied;
        let duration = state.failing_since.entry((*id, is_refusal)).or_insert_with(Instant::now).elapsed();
        if duration >= FAILURE_DURATION_MIN
            && state.warnings.check(&format!("{id} {is_refusal}")) == Verdict::Due
        {
            tracing::warn!(node = id, address, seconds = duration.as_secs(), "cannot reach a node: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use bbq_telemetry::audit::AuditSettings;

    use super::*;

    #[tokio::test(start_paused = true)]
    #[expect(clippy::disallowed_methods, reason = "the audit log's thread does not use the paused clock")]
    async fn a_flood_of_non_members_writes_few_lines_and_suppresses_no_other_warning() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("audit.log");
        let started = std::time::Instant::now();
        let (audit, guard) =
            AuditLog::open(&AuditSettings { file: Some(file.clone()) }, || SystemTime::UNIX_EPOCH)
                .unwrap()
                .unwrap();
        let log = PeerLog::new(Some(Arc::new(audit)));
        let address = "192.0.2.1:1".parse().unwrap();
        for key in 0..1000_u32 {
            log.refused(&RemoteNode { public_key: key.to_be_bytes().to_vec(), address }, "unknown");
        }
        assert_eq!(log.state().refusals.0.len(), WARNINGS_MAX);
        assert_eq!(log.state().warnings.check("other"), Verdict::Due);
        assert_eq!(log.state().warnings.check("other"), Verdict::Repeated);
        tokio::time::advance(WARNING_INTERVAL).await;
        assert_eq!(log.state().refusals.check("later"), Verdict::Due);
        drop((log, guard));
        let written = std::fs::read_to_string(file).unwrap().matches("RefuseNode").count() as u64;
        assert!((10..=10 * (started.elapsed().as_secs() + 1)).contains(&written), "{written}");
    }
}
