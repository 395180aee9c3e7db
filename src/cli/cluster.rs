//! `bbq cluster invite|status|transfer-leader|remove|force-new`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use bbq_client::proto::{self, NodeRole};
use bbq_store::StoreOptions;
use clap::Subcommand;
use indicatif::HumanBytes;
use serde_json::json;
use tokio::time::Instant;

use super::Global;
use super::argument::duration;
use super::connection::with_client;
use super::output::Output;
use super::record::{object, wire_time};
use super::table::Column;
use super::terminal::tell;
use crate::server;

/// How often the status is looked at while somebody waits.
const PAUSE: Duration = Duration::from_millis(200);
/// How long all must be well before it is believed: a node that has just been killed may still seem to live.
const SETTLED: Duration = Duration::from_secs(1);
/// A node that can't be reached for so long may not come back.
const PATIENCE: Duration = Duration::from_secs(10);
/// A node that lacks more entries than this is not counted on.
const BEHIND_MAX: u64 = 1000;
/// How long `status` may take. Without a leader there is no answer, and whoever looks wants to know that at once.
const STATUS_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Subcommand)]
pub(super) enum ClusterCommand {
    /// Print the command with which one more node joins; it is valid for an hour
    Invite,
    /// Show the nodes, and what the cluster survives
    Status {
        /// Wait until all nodes are there and have everything, so that one may fail
        #[arg(long)]
        wait: bool,
        /// Give up waiting after so long [default: never]
        #[arg(long, value_name = "DURATION", requires = "wait", value_parser = duration)]
        timeout: Option<Duration>,
    },
    /// Let another node lead
    TransferLeader {
        /// Its number, as `status` shows it [default: the best]
        node: Option<u64>,
    },
    /// Take a node out for good
    Remove {
        /// Its number, as `status` shows it
        node: u64,
    },
    /// Let a stopped node go on without the others, when most of them are gone for good
    ForcedCluster {
        /// The node's data directory
        #[arg(value_name = "DIR")]
        data_dir: PathBuf,
    },
}

impl ClusterCommand {
    pub(super) async fn run(self, global: &Global) -> Result<()> {
        let mut output = Output::new(global);
        if let Self::ForcedCluster { data_dir } = self {
            return alone(data_dir, &mut output).await;
        }
        with_client(global, async |client| match self {
            Self::Invite => {
                let proto::InviteNodeResponse { join_token, expires_at, node } = client.invite_node().await?;
                tell(format_args!(
                    "on the new node, in an hour at the latest; whoever has this line may do everything, so keep it secret:"
                ));
                let json = object([("join_token", join_token.clone().into()), ("expires_at", wire_time(expires_at).into())]);
                output.record(format_args!("bbq serve --data-dir {} --join {join_token}", directory(node)), &json.into())
            }
            Self::Status { wait, timeout } => {
                let status = if wait {
                    let waiting = until_well(&client);
                    match timeout {
                        None => waiting.await?,
                        Some(most) => tokio::time::timeout(most, waiting).await.context(
                            "the cluster is not ready in time (--timeout); `bbq cluster status` shows which node is missing",
                        )??,
                    }
                } else {
                    client.with_deadline(STATUS_MAX).cluster().await?
                };
                let rows = status.nodes.iter().map(|node| (cells(node), json(node).into())).collect::<Vec<_>>();
                let columns = ["NODE", "ADDRESS", "ROLE", "REACHABLE", "MATCH INDEX", "DISK FREE"].map(Column::Text);
                output.rows(columns, &rows, "this server is alone; `bbq cluster invite` begins a cluster")?;
                if !rows.is_empty() {
                    tell(format_args!("{}", survives(&status)));
                }
                Ok(())
            }
            Self::TransferLeader { node } => {
                client.transfer_leader(node.unwrap_or_default()).await?;
                let status = client.cluster().await?;
                let leader = status.nodes.iter().find(|node| node.role() == NodeRole::Leader);
                let leader = leader.map_or(0, |node| node.id);
                output.record(format_args!("node {leader} leads"), &json!({"leader": leader}))
            }
            Self::Remove { node } => {
                client.remove_node(node).await?;
                output.record(format_args!("node {node} is no part of the cluster any more"), &json!({"removed": node}))
            }
            Self::ForcedCluster { .. } => Ok(()),
        })
        .await
    }
}

async fn alone(data_dir: PathBuf, output: &mut Output) -> Result<()> {
    let directory = data_dir.clone();
    let gone =
        tokio::task::spawn_blocking(move || server::force_new_cluster(&directory, &StoreOptions::default()));
    let server::ForcedCluster { node, last_index: last } = gone.await.context("the change failed")??;
    let shown = data_dir.display();
    tell(format_args!(
        "the other nodes are no part of this cluster any more: never start them again, give new ones an empty directory"
    ));
    let text = format!(
        "node {node} is alone now, with everything up to entry {last}; start it: bbq serve --data-dir {shown}"
    );
    output.record(text, &json!({"node": node, "last_index": last, "data_dir": shown.to_string()}))
}

/// A directory for a new node. On one machine, a node that is gone may have left its own here.
fn directory(node: u64) -> String {
    let first = format!("node-{node}");
    let mut names = std::iter::once(first.clone()).chain((2..100).map(|more| format!("{first}-{more}")));
    names.find(|name| !Path::new(name).exists()).unwrap_or(first)
}

/// Waits until all nodes can be reached and have everything, and one of them may fail. Tells what it waits for.
async fn until_well(client: &bbq_client::Client) -> Result<proto::GetClusterResponse> {
    let (mut told, mut since, mut is_advised) = (None, Instant::now(), false);
    loop {
        let (status, missing) = match client.with_deadline(STATUS_MAX).cluster().await {
            Ok(status) => {
                let missing = missing(&status);
                (status, missing)
            }
            // It may come back, and somebody said for how long to wait.
            Err(error @ (bbq_client::Error::Unavailable(_) | bbq_client::Error::DeadlineExceeded(_))) => {
                (proto::GetClusterResponse::default(), Some(format!("a leader: {error}")))
            }
            Err(error) => return Err(error.into()),
        };
        if missing != told {
            (told, since, is_advised) = (missing, Instant::now(), false);
            if let Some(missing) = &told {
                tell(format_args!("waiting for {missing}"));
            }
        }
        if told.is_none() && since.elapsed() >= SETTLED {
            return Ok(status);
        }
        if let Some(node) = status.nodes.iter().find(|node| !node.reachable)
            && since.elapsed() >= PATIENCE
            && !is_advised
        {
            is_advised = true;
            tell(format_args!(
                "if node {number} is gone for good: bbq cluster remove {number}",
                number = node.id
            ));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Whether a node is there and has everything, or nearly.
fn is_well(node: &proto::ClusterNode, status: &proto::GetClusterResponse) -> bool {
    node.reachable && !node.disk_low && node.match_index + BEHIND_MAX >= status.commit_index
}

/// Names the first thing that the cluster lacks to survive the failure of a node.
fn missing(status: &proto::GetClusterResponse) -> Option<String> {
    if let Some(node) = status.nodes.iter().find(|node| !is_well(node, status)) {
        let (number, address) = (node.id, &node.address);
        return Some(if node.reachable && node.disk_low {
            format!("node {number} ({address}): its disk is nearly full")
        } else if node.reachable {
            format!("node {number} ({address}): it is catching up")
        } else {
            format!("node {number} ({address}): it can't be reached")
        });
    }
    // One learner may stay so, because the number of votes is odd.
    let learners = status.nodes.iter().filter(|node| node.role() == NodeRole::Learner).count();
    if learners > 1 {
        return Some(format!("{learners} new nodes to vote"));
    }
    (spare(status).0 == 0).then(|| "more nodes that vote".to_owned())
}

fn role(node: &proto::ClusterNode) -> &'static str {
    match node.role() {
        NodeRole::Leader => "leader",
        NodeRole::Follower => "follower",
        NodeRole::Learner => "learner",
        NodeRole::Unspecified => "unknown",
    }
}

fn cells(node: &proto::ClusterNode) -> [String; 6] {
    let reachable = if node.reachable { "yes" } else { "no" };
    [
        node.id.to_string(),
        node.address.clone(),
        role(node).to_owned(),
        reachable.to_owned(),
        node.match_index.to_string(),
        match (node.disk_free_bytes, node.disk_low) {
            (free, true) => format!("{}, nearly full", HumanBytes(free)),
            (0, false) => "unknown".to_owned(),
            (free, false) => HumanBytes(free).to_string(),
        },
    ]
}

fn json(node: &proto::ClusterNode) -> serde_json::Map<String, serde_json::Value> {
    object([
        ("node", node.id.into()),
        ("address", node.address.clone().into()),
        ("role", role(node).into()),
        ("reachable", node.reachable.into()),
        ("match_index", node.match_index.into()),
        ("disk_free_bytes", node.disk_free_bytes.into()),
        ("disk_low", node.disk_low.into()),
    ])
}

/// How many more nodes may fail, how many vote, and how many of these are well.
fn spare(status: &proto::GetClusterResponse) -> (usize, usize, usize) {
    let voters =
        status.nodes.iter().filter(|node| [NodeRole::Leader, NodeRole::Follower].contains(&node.role()));
    let (all, alive) = (voters.clone().count(), voters.filter(|node| is_well(node, status)).count());
    (alive.saturating_sub(all / 2 + 1), all, alive)
}

/// Says how many node failures the cluster survives, and what it lacks.
fn survives(status: &proto::GetClusterResponse) -> String {
    let (spare, all, alive) = spare(status);
    let learners = status.nodes.len() - all;
    match (spare, all) {
        (0, 1) if learners == 1 => {
            "1 node votes, and 1 learns: a third node makes the cluster survive a failure".to_owned()
        }
        (0, 1) => "1 node votes: two more make the cluster survive a failure".to_owned(),
        (0, _) => {
            format!(
                "{alive} of {all} voting nodes can be reached, have everything and have room: no other may fail now"
            )
        }
        (1, _) => "the cluster survives the failure of 1 node".to_owned(),
        (spare, _) => format!("the cluster survives the failure of {spare} nodes"),
    }
}
