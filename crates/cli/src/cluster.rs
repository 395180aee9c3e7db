//! `bbq cluster status|transfer-leader|remove|rotate-ca|finalize-upgrade`: the calls of `ClusterService`.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bbq_client::proto::{self, NodeRole};
use bbq_types::Voters;
use bbq_types::notation::duration;
use clap::Subcommand;
use futures_util::future::LocalBoxFuture;
use indicatif::HumanBytes;
use serde_json::json;
use tokio::time::Instant;

use crate::connection::{lazy_client, with_client};
use crate::global_args::GlobalArgs;
use crate::output::{Column, Output, print_stderr};
use crate::record::json_object;

/// How often `status --wait` polls.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the cluster must stay healthy before `--wait` returns. One check is not enough, because a node
/// that was just killed can still look reachable.
const HEALTHY_DURATION_MIN: Duration = Duration::from_secs(1);
/// How long a node must be unreachable before `--wait` suggests removing it.
const REMOVAL_HINT_DELAY: Duration = Duration::from_secs(10);
/// The deadline of a status call. It is short because there is no response without a leader, and the user
/// should learn that quickly.
const STATUS_DEADLINE: Duration = Duration::from_secs(5);
/// A node's clock is reported if it is off by this much.
const CLOCK_SKEW_SECONDS_MIN: u64 = 5;

#[derive(Debug, Subcommand)]
pub enum ClusterCall {
    /// Show the nodes, the cluster version, and how many failures the cluster tolerates
    Status {
        /// Wait until all nodes are healthy and have what is committed now, and one of them may fail
        #[arg(long)]
        wait: bool,
        /// Stop waiting after this time [default: never]
        #[arg(long, value_name = "DURATION", requires = "wait", value_parser = duration)]
        timeout: Option<Duration>,
    },
    /// Transfer leadership to another node
    TransferLeader {
        /// The node's id, as shown by `status` [default: chosen by the leader]
        node: Option<u64>,
    },
    /// Remove a node from the cluster permanently
    Remove {
        /// The node's id, as shown by `status`
        node: u64,
    },
    /// Replace the certificate authority, and print the new root certificate for the clients
    RotateCa {
        /// Drop the old authority, once all clients trust the new root
        #[arg(long)]
        finish: bool,
    },
    /// Raise the cluster version now, which enables the new release's features and rules out a rollback
    FinalizeUpgrade,
}

impl ClusterCall {
    /// Runs the command.
    pub fn run(self, global: &GlobalArgs) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(self.call(global))
    }

    async fn call(self, global: &GlobalArgs) -> Result<()> {
        let mut output = Output::new(global);
        if let Self::Status { wait: true, timeout } = self {
            // The nodes may not accept connections yet.
            let client = lazy_client(global)?;
            let status =
                tokio::time::timeout(timeout.unwrap_or(Duration::MAX), wait_until_healthy(&client)).await;
            client.close().await;
            let status = status.context(
                "the cluster is not ready after --timeout; each node's log says what that node waits for",
            )??;
            return print_status(&status, &mut output);
        }
        with_client(global, async |client| match self {
            Self::Status { .. } => {
                print_status(&client.with_deadline(STATUS_DEADLINE).cluster().await?, &mut output)
            }
            Self::TransferLeader { node } => {
                client.transfer_leader(node.unwrap_or_default()).await?;
                let status = client.cluster().await?;
                let leader = status.nodes.iter().find(|node| node.role() == NodeRole::Leader);
                let leader = leader.map_or(0, |node| node.id);
                output.print_result(format_args!("node {leader} is the leader"), &json!({"leader": leader}))
            }
            Self::Remove { node } => {
                remove(&client, node).await?;
                print_stderr(
                    "the node still has the CA's key, and with cluster.secret_file it can join again from an empty \
                     directory. If you don't trust it, replace that secret on every node, and run `bbq cluster \
                     rotate-ca`",
                );
                output.print_result(
                    format_args!("node {node} was removed from the cluster"),
                    &json!({"removed": node}),
                )
            }
            Self::RotateCa { finish: false } => {
                if client.cluster().await?.ca_rotation_in_progress {
                    print_stderr(
                        "warning: this continues an earlier rotation; if a node was removed or a key leaked \
                         since it began, finish it and rotate again",
                    );
                }
                let ca = client.begin_ca_rotation().await?;
                print_stderr(
                    "give this root certificate to every client as its `ca`, then run \
                     `bbq cluster rotate-ca --finish`; until then, the old root works too:",
                );
                output.print_result(ca.trim_end(), &json!({"ca": ca}))
            }
            Self::RotateCa { finish: true } => {
                client.finish_ca_rotation().await?;
                output.print_result(
                    "the old CA was dropped; clients must trust the new root",
                    &json!({"finished": true}),
                )
            }
            Self::FinalizeUpgrade => {
                let version = finalize_upgrade(&client).await?;
                output.print_result(
                    format_args!("the cluster version is {version}"),
                    &json!({"cluster_version": version}),
                )
            }
        })
        .await
    }
}

/// Removes a node. If the call entered through that very node, the removal cuts off its own response.
/// The call is then repeated through another node.
async fn remove(client: &bbq_client::Client, node: u64) -> Result<(), bbq_client::Error> {
    use bbq_client::Error::{NotFound, Unavailable};

    match client.remove_node(node).await {
        Err(error @ Unavailable(_)) if !error.is_unprocessed() => match client.remove_node(node).await {
            Err(NotFound(_)) => Ok(()),
            repeated => repeated,
        },
        result => result,
    }
}

/// Returns the cluster version afterwards. A leader that allows no higher one may be too old to know the call.
async fn finalize_upgrade(client: &bbq_client::Client) -> Result<u32> {
    let status = client.cluster().await?;
    let version = status.cluster_version;
    if status.max_cluster_version > version {
        return Ok(client.finalize_upgrade().await?);
    }
    ensure!(status.pending_upgrade.is_empty(), "cluster version {version}: {}", status.pending_upgrade);
    Ok(version)
}

fn print_status(status: &proto::GetClusterResponse, output: &mut Output) -> Result<()> {
    let rows = status
        .nodes
        .iter()
        .map(|node| (table_cells(node), node_json(node, status.cluster_version).into()))
        .collect::<Vec<_>>();
    let columns =
        ["NODE", "ADDRESS", "ROLE", "VERSION", "CLUSTER VERSION", "REACHABLE", "MATCH INDEX", "DISK FREE"]
            .map(Column::Text);
    output.print_table(
        columns,
        &rows,
        "this server is standalone; the setting cluster.peers forms a cluster",
    )?;
    if !rows.is_empty() {
        let problems = status.nodes.iter().filter_map(describe_problem);
        let taken_addresses = status.nodes.iter().filter_map(|node| describe_taken_address(node, status));
        let risks = status.nodes.iter().flat_map(describe_risks);
        for line in problems.chain(taken_addresses).chain(risks) {
            print_stderr(line);
        }
        if status.inconsistency.is_empty() {
            print_stderr(voters(status));
        } else {
            print_stderr(&status.inconsistency);
        }
    } else if status.disk_stalled {
        print_stderr("its disk is stalled: writes do not complete, so nothing can be published");
    }
    match status.pending_upgrade.as_str() {
        "" => print_stderr(format_args!("cluster version {}", status.cluster_version)),
        pending => print_stderr(format_args!("cluster version {}: {pending}", status.cluster_version)),
    }
    if status.ca_rotation_in_progress {
        print_stderr(
            "a rotation of the CA is in progress; once all clients trust the new root, run `bbq cluster \
             rotate-ca --finish`",
        );
    }
    Ok(())
}

/// Waits until all nodes are healthy and have the entries that were committed at the start, and the cluster
/// tolerates a failure. Prints what it is waiting for.
async fn wait_until_healthy(client: &bbq_client::Client) -> Result<proto::GetClusterResponse> {
    let mut reported_condition = None;
    let mut unchanged_since = Instant::now();
    let mut is_hint_shown = false;
    let mut required_index = None;
    loop {
        let (status, pending) = match client.with_deadline(STATUS_DEADLINE).cluster().await {
            Ok(status) => {
                let pending = pending_condition(&status, *required_index.get_or_insert(status.commit_index));
                (status, pending)
            }
            // The cluster may be forming, or electing a leader. Only `--timeout` ends the wait.
            Err(error @ (bbq_client::Error::Unavailable(_) | bbq_client::Error::DeadlineExceeded(_))) => {
                (proto::GetClusterResponse::default(), Some(format!("a leader: {error}")))
            }
            Err(error @ bbq_client::Error::Connect { .. }) => {
                let pending = format!("a node that is running and has joined its cluster: {error}");
                (proto::GetClusterResponse::default(), Some(pending))
            }
            Err(error) => return Err(error.into()),
        };
        if pending != reported_condition {
            (reported_condition, unchanged_since, is_hint_shown) = (pending, Instant::now(), false);
            if let Some(pending) = &reported_condition {
                print_stderr(format_args!("waiting for {pending}"));
            }
        }
        if reported_condition.is_none() && unchanged_since.elapsed() >= HEALTHY_DURATION_MIN {
            return Ok(status);
        }
        if let Some(node) = status.nodes.iter().find(|node| !node.reachable)
            && unchanged_since.elapsed() >= REMOVAL_HINT_DELAY
            && !is_hint_shown
        {
            is_hint_shown = true;
            print_stderr(format_args!(
                "if node {id} is permanently lost: bbq cluster remove {id}",
                id = node.id
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Says why the cluster cannot count on a node; `None` if the node is healthy.
fn describe_problem(node: &proto::ClusterNode) -> Option<String> {
    let problems = [
        (
            !node.reachable && node.disk_low,
            "it is unreachable, and its disk is too small; free some space on it",
        ),
        (!node.reachable, "it is unreachable"),
        (node.disk_stalled, "its disk is stalled"),
        (node.disk_low, "its disk is nearly full"),
        (node.catching_up, "it is catching up"),
    ];
    let (_, problem) = problems.into_iter().find(|(applies, _)| *applies)?;
    Some(format!("node {} ({}): {problem}", node.id, node.address))
}

/// Gives the remedy if `node` is unreachable, and another member answers at its address.
fn describe_taken_address(node: &proto::ClusterNode, status: &proto::GetClusterResponse) -> Option<String> {
    if node.reachable {
        return None;
    }
    let proto::ClusterNode { id, address, .. } = node;
    let other = status.nodes.iter().find(|other| other.reachable && other.address == *address)?.id;
    Some(format!(
        "node {id} ({address}): node {other} now has this address; start node {id} at another one or, if its \
         data directory is gone, run `bbq cluster remove {id}`"
    ))
}

/// Describes what should be corrected on a node, although the cluster can count on it for now.
fn describe_risks(node: &proto::ClusterNode) -> impl Iterator<Item = String> {
    let offset = node.clock_offset.unwrap_or_default();
    let seconds = offset.seconds.unsigned_abs();
    let direction = if offset.seconds > 0 { "ahead" } else { "behind" };
    let clock = (seconds >= CLOCK_SKEW_SECONDS_MIN).then(|| format!("its clock is {seconds} s {direction}"));
    let memory = node.memory_low.then(|| "its memory is too small; give it as much as the others".to_owned());
    let peers = node.peers_unset.then(|| {
        "it has no cluster.peers, and could not rejoin after losing its data; restart it with that setting".to_owned()
    });
    let copy = (!node.old_copy_address.is_empty()).then(|| {
        format!(
            "an old copy of its data directory was started at {}, and is refused; stop that server, and delete the copy",
            node.old_copy_address
        )
    });
    clock
        .into_iter()
        .chain(copy)
        .chain(memory)
        .chain(peers)
        .map(|risk| format!("node {} ({}): {risk}", node.id, node.address))
}

/// Describes the first thing that `--wait` is still waiting for. Every node needs entry `required_index`.
fn pending_condition(status: &proto::GetClusterResponse, required_index: u64) -> Option<String> {
    if status.nodes.is_empty() {
        return Some(
            "more voters: this server is standalone, and the setting cluster.peers forms a cluster"
                .to_owned(),
        );
    }
    if !status.inconsistency.is_empty() {
        return Some(format!("the operator, because {}", status.inconsistency));
    }
    let problem = status.nodes.iter().find_map(|node| {
        let catching_up = node.catching_up || node.match_index < required_index;
        describe_problem(&proto::ClusterNode { catching_up, ..node.clone() })
    });
    if problem.is_some() {
        return problem;
    }
    // One node of an even number remains a learner, to keep the number of voters odd.
    let learners = status.nodes.iter().filter(|node| node.role() == NodeRole::Learner).count();
    match learners.saturating_sub(usize::from(status.nodes.len().is_multiple_of(2))) {
        0 => {}
        1 => return Some("a learner to become a voter".to_owned()),
        promotions => return Some(format!("{promotions} learners to become voters")),
    }
    if status.nodes.iter().any(|node| node.unverified) {
        return Some("the comparison of the nodes' states".to_owned());
    }
    (voters(status).tolerated_failures() == 0).then(|| "more voters".to_owned())
}

fn role_name(node: &proto::ClusterNode) -> &'static str {
    match node.role() {
        NodeRole::Leader => "leader",
        NodeRole::Follower => "follower",
        NodeRole::Learner => "learner",
        NodeRole::Unspecified => "unknown",
    }
}

fn table_cells(node: &proto::ClusterNode) -> [String; 8] {
    let reachable = if node.reachable { "yes" } else { "no" };
    [
        node.id.to_string(),
        node.address.clone(),
        role_name(node).to_owned(),
        if node.version.is_empty() { "unknown".to_owned() } else { node.version.clone() },
        match node.max_cluster_version {
            0 => "unknown".to_owned(),
            max => format!("up to {max}"),
        },
        reachable.to_owned(),
        node.match_index.to_string(),
        match (node.disk_free_bytes, node.disk_low) {
            (free, _) if node.disk_stalled => format!("{}, stalled", HumanBytes(free)),
            (free, true) => format!("{}, nearly full", HumanBytes(free)),
            (0, false) => "unknown".to_owned(),
            (free, false) => HumanBytes(free).to_string(),
        },
    ]
}

fn node_json(node: &proto::ClusterNode, cluster_version: u32) -> serde_json::Map<String, serde_json::Value> {
    json_object([
        ("node", node.id.into()),
        ("address", node.address.clone().into()),
        ("role", role_name(node).into()),
        ("version", node.version.clone().into()),
        ("cluster_version", cluster_version.into()),
        ("max_cluster_version", node.max_cluster_version.into()),
        ("reachable", node.reachable.into()),
        ("match_index", node.match_index.into()),
        ("catching_up", node.catching_up.into()),
        ("verified_index", node.verified_index.into()),
        ("inconsistent", node.inconsistent.into()),
        ("disk_free_bytes", node.disk_free_bytes.into()),
        ("disk_low", node.disk_low.into()),
        ("disk_stalled", node.disk_stalled.into()),
        ("memory_low", node.memory_low.into()),
        ("peers_unset", node.peers_unset.into()),
        ("old_copy_address", Some(node.old_copy_address.as_str()).filter(|it| !it.is_empty()).into()),
        ("clock_offset", node.clock_offset.map(|offset| offset.to_string()).into()),
    ])
}

fn voters(status: &proto::GetClusterResponse) -> Voters {
    let voters =
        status.nodes.iter().filter(|node| [NodeRole::Leader, NodeRole::Follower].contains(&node.role()));
    let total = voters.clone().count();
    let healthy = voters.filter(|node| describe_problem(node).is_none()).count();
    Voters { total, healthy, learners: status.nodes.len() - total }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A healthy cluster in which entry 50 is committed, and node 1 leads.
    fn cluster(voters: u64, learners: u64) -> proto::GetClusterResponse {
        let node = |id| {
            let role = match id {
                1 => NodeRole::Leader,
                id if id <= voters => NodeRole::Follower,
                _ => NodeRole::Learner,
            };
            let address = "a".to_owned();
            proto::ClusterNode {
                id,
                address,
                role: role.into(),
                reachable: true,
                match_index: 50,
                ..Default::default()
            }
        };
        let nodes = (1..=voters + learners).map(node).collect();
        proto::GetClusterResponse { nodes, commit_index: 50, ..Default::default() }
    }

    #[test]
    fn wait_requires_every_entry_that_was_committed_at_its_start() {
        let mut status = cluster(3, 0);
        status.nodes[2].match_index = 49;
        assert_eq!(pending_condition(&status, 50).unwrap(), "node 3 (a): it is catching up");
        assert_eq!(pending_condition(&status, 49), None, "later entries need not have arrived");
    }

    #[test]
    fn wait_does_not_end_while_the_replicas_are_inconsistent() {
        let status = proto::GetClusterResponse { inconsistency: "they differ".into(), ..cluster(3, 0) };
        assert_eq!(pending_condition(&status, 50).unwrap(), "the operator, because they differ");
        let mut status = cluster(3, 0);
        status.nodes[2].unverified = true;
        assert_eq!(pending_condition(&status, 50).unwrap(), "the comparison of the nodes' states");
    }

    #[test]
    fn a_member_whose_address_another_has_taken_gets_a_remedy() {
        let mut status = cluster(3, 0);
        status.nodes[2].reachable = false;
        let text = describe_taken_address(&status.nodes[2], &status).unwrap();
        assert!(text.contains("node 1 now has") && text.contains("`bbq cluster remove 3`"), "{text}");
        assert_eq!(describe_taken_address(&status.nodes[0], &status), None);
        status.nodes[2].address = "b".to_owned();
        assert_eq!(describe_taken_address(&status.nodes[2], &status), None);
    }

    #[test]
    fn wait_lasts_until_every_due_promotion_has_happened() {
        assert_eq!(pending_condition(&cluster(4, 1), 50).unwrap(), "a learner to become a voter");
        assert_eq!(pending_condition(&cluster(3, 2), 50).unwrap(), "2 learners to become voters");
        assert_eq!(pending_condition(&cluster(3, 1), 50), None);
    }

    #[test]
    fn a_node_that_lags_or_has_a_stalled_disk_cannot_replace_a_failed_one() {
        let mut status = cluster(5, 0);
        assert_eq!(voters(&status).tolerated_failures(), 2);
        status.nodes[1].catching_up = true;
        assert_eq!(voters(&status).tolerated_failures(), 1);
        status.nodes[2].disk_stalled = true;
        assert_eq!(voters(&status).tolerated_failures(), 0);
    }
}
