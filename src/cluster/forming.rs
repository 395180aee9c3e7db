//! Forms a cluster from `cluster.peers` and the shared secret, without an operator.
//!
//! A server that is not a member yet asks the other listed peers what they are. If they have a cluster, it asks
//! them to admit it (see `admission`). If all of them have none, one of them founds it, and the others then join.
//!
//! Invariants:
//! - A server founds a cluster only after every listed peer has said that it has none, and lists the same peers.
//!   It has also found itself at its own address, so only one server can be that entry of the list.
//! - The founder serves no client until most of the listed peers are members. A server joins only one cluster, so
//!   two clusters of the same peers cannot both serve.
//! - Nothing is stored before a server has been admitted. After a crash it asks again, with a new key.

use std::collections::BTreeSet;
use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bbq_transport::nodes::{self, Admission, Dialer, Link, NodeHandler, NodeKey, RemoteNode, Resolver};
use bbq_types::{ClusterVersion, UnsupportedVersion};
use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use prost::Message as _;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::handle::CONF_CHANGE_TIMEOUT;
use super::identity::NodeIdentity;
use super::open::{NodeContext, upgrade_settings};
use super::query::{PeerReply, PeerRequest, Query};
use super::secret::{Direction, Keys, Secret};
use super::trust::MemberList;
use crate::config::{ClusterSection, Config};

const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How often the reason for waiting is logged, at most.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// How a server goes on after [`form`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Formed {
    /// It starts on its own data, if it has any, and creates the cluster. The value is the other peers' lowest offer.
    Founder(ClusterVersion),
    /// It has been admitted, and has stored its identity.
    Member,
}

/// The next step of a server without a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// Founds the cluster. The value is the other peers' lowest offer.
    Found(ClusterVersion),
    /// Asks these peers for admission.
    Join(Vec<String>),
    /// Waits, for this reason.
    Wait(String),
    /// Exits, because the operator has to decide.
    Fail(String),
}

/// How the wait for a cluster has ended.
enum Decision {
    Found(ClusterVersion),
    Admitted { cluster: u64, members: MemberList },
}

/// A peer's address, with its reply or the reason why there is none.
type Surveyed = (String, Result<PeerReply, String>);

/// Waits until this server may found the cluster, or has been admitted to it. Meanwhile it answers the other
/// peers on `listener`, and no client.
///
/// # Errors
/// If the secret cannot be read, the data directory holds data that joining would replace, or this binary is too
/// old for the cluster.
pub async fn form(context: &NodeContext, listener: &TcpListener) -> anyhow::Result<Formed> {
    let config = &context.config;
    let directory = &config.data_dir;
    Secret::load(&config.cluster).await?;
    bbq_store::check_format_version(directory)?;
    // Zero stands for the cluster and the id, which the leader supplies.
    let identity = NodeIdentity::new(0, 0, context.advertised_address()?, context.listen);
    let own = PeerReply { has_data: bbq_store::has_data(directory), ..PeerReply::new(&config.cluster) };
    let candidate = Arc::new(Candidate { settings: config.cluster.clone(), identity, own });
    let (cluster, members) = tokio::select! {
        decision = candidate.until_decided() => match decision? {
            Decision::Admitted { cluster, members } => (cluster, members),
            Decision::Found(offer) => return Ok(Formed::Founder(offer)),
        },
        error = nodes::serve_queries(listener, Arc::clone(&candidate) as Arc<dyn NodeHandler>) => return Err(error.into()),
    };

    let public_key = candidate.identity.key.public_key();
    let admitted = members.nodes.iter().find(|node| node.public_key == public_key);
    let node = admitted.context("the leader omitted this node")?.id;
    let identity = NodeIdentity {
        cluster,
        node,
        members: members.nodes,
        members_index: members.index,
        ..candidate.identity.clone()
    };
    let config = Arc::clone(config);
    spawn_blocking(move || initialize(&config, &identity)).await??;
    tracing::info!(node, "joined the cluster");
    Ok(Formed::Member)
}

/// Creates and locks the data directory, and stores the identity there. Blocks.
fn initialize(config: &Config, identity: &NodeIdentity) -> anyhow::Result<()> {
    bbq_store::init_directory(&config.data_dir, &config.store)?;
    let _lock = bbq_store::lock_directory(&config.data_dir)?;
    identity.save(&config.data_dir)
}

/// Decides from what this server and all other listed peers have said.
fn decide(address: &str, own: &PeerReply, others: &[Surveyed]) -> Step {
    let replies =
        || others.iter().filter_map(|(address, reply)| Some((address.as_str(), reply.as_ref().ok()?)));
    let those = |condition: &dyn Fn(&PeerReply) -> bool| -> Vec<&str> {
        replies().chain([(address, own)]).filter(|(_, reply)| condition(reply)).map(|(it, _)| it).collect()
    };

    let members = those(&|reply| reply.cluster != 0);
    // A cluster exists, so this server must never found one, even if some peers are silent.
    if !members.is_empty() {
        let clusters: BTreeSet<_> = replies().map(|(_, reply)| reply.cluster).filter(|&id| id != 0).collect();
        let version = ClusterVersion(replies().map(|(_, reply)| reply.cluster_version).max().unwrap_or(0));
        return if own.has_data {
            Step::Fail(format!(
                "the data directory holds the data of a standalone server, but {} are in a cluster already, \
                 and joining would replace that data. To keep their data, give this node an empty directory \
                 (--data-dir). To keep this node's, such as a restored backup, stop them and empty theirs",
                members.join(", ")
            ))
        } else if clusters.len() > 1 {
            Step::Wait(format!(
                "the peers belong to different clusters: {}. Stop the outdated nodes, and empty their data \
                 directories. After `bbq cluster force-new` or a restore, those are the nodes on which it was not run",
                clusters
                    .iter()
                    .map(|&id| those(&|reply| reply.cluster == id).join(" with "))
                    .collect::<Vec<_>>()
                    .join(", and ")
            ))
        } else if version > ClusterVersion::NEWEST {
            Step::Fail(format!("cannot join the cluster: {}", UnsupportedVersion(version)))
        } else {
            Step::Join(members.into_iter().map(str::to_owned).collect())
        };
    }

    // No peer that answered has a cluster. Founding one needs the agreement of all of them.
    let silent: Vec<_> = others
        .iter()
        .filter_map(|(address, reply)| Some(format!("{address} ({})", reply.as_ref().err()?)))
        .collect();
    let disagreeing = those(&|reply| reply.peers != own.peers);
    let forbidding = those(&|reply| !reply.bootstrap);
    let with_data = those(&|reply| reply.has_data);
    let too_old: Vec<_> = replies()
        .filter(|(_, reply)| reply.offer < ClusterVersion::BASELINE.0)
        .map(|(peer, _)| peer)
        .collect();
    // A single server that grows, or a restored backup, must be the founder to keep its data.
    let founder = with_data.first().copied().or(own.peers.first().map(String::as_str)).unwrap_or_default();
    Step::Wait(if !silent.is_empty() {
        format!("no peer has reported a cluster, and founding one needs an answer from {}", silent.join(", "))
    } else if !too_old.is_empty() {
        format!("the build of bbq on {} is older than 0.1.0; upgrade it", too_old.join(", "))
    } else if !disagreeing.is_empty() {
        format!("cluster.peers is different on {}; give all nodes the same list", disagreeing.join(", "))
    } else if !forbidding.is_empty() {
        format!(
            "no peer has a cluster, and cluster.bootstrap is false on {}. To create a cluster, empty or from a backup \
             that is restored on one node, restart those nodes with cluster.bootstrap = true",
            forbidding.join(", ")
        )
    } else if with_data.len() > 1 {
        format!(
            "{} each hold the data of a standalone server; empty the data directories of all but one",
            with_data.join(", ")
        )
    } else if founder != address {
        format!("{founder} is about to found the cluster")
    } else {
        let offers = replies().map(|(_, reply)| ClusterVersion(reply.offer));
        return Step::Found(offers.min().unwrap_or(ClusterVersion::NEWEST));
    })
}

/// Says why no member has admitted a server that lists `peers`, and what to do.
fn describe_refusals(replies: &[Surveyed], peers: &[String]) -> String {
    let mut leaders = replies.iter().filter_map(|(_, reply)| reply.as_ref().ok()?.leader.as_ref());
    if let Some(leader) = leaders.find(|leader| !peers.contains(leader)) {
        return format!(
            "only the leader, {leader}, can admit this node, and it is not in this node's cluster.peers. Add it \
             there and restart this node, or run `bbq cluster transfer-leader` with the id of a listed node"
        );
    }
    let answering = replies.iter().filter(|(_, reply)| reply.is_ok()).count();
    if answering * 2 > peers.len() {
        return format!(
            "a majority of the cluster answers, but has not admitted this node yet ({})",
            list_problems(replies)
        );
    }
    format!(
        "a majority of the cluster must admit this node ({}). If that is lost for good, run \
         `bbq cluster force-new` on a survivor or, if the cluster has never served, empty the data \
         directories of all nodes",
        list_problems(replies)
    )
}

/// The answer of each member, which is a follower, is unreachable, or has refused.
fn list_problems(replies: &[Surveyed]) -> String {
    let describe = |(member, reply): &Surveyed| match reply {
        Ok(PeerReply { problem, .. }) | Err(problem) => format!("{member}: {problem}"),
    };
    replies.iter().map(describe).collect::<Vec<_>>().join("; ")
}

/// A server that is not a member yet.
struct Candidate {
    settings: ClusterSection,
    identity: NodeIdentity,
    /// Its reply to the other peers.
    own: PeerReply,
}

impl Candidate {
    /// Asks the peers until a cluster has admitted this server, or this server is the founder.
    async fn until_decided(&self) -> anyhow::Result<Decision> {
        let NodeIdentity { address, key, .. } = &self.identity;
        let dialer = Dialer::new(key.clone(), Resolver::default());
        let others: Vec<_> = self.settings.peers.iter().filter(|&peer| peer != address).cloned().collect();
        let wrong_address = |problem: &str| {
            format!(
                "this server advertises {address}, but {problem}; set `advertise` on each node to that node's own \
                 entry in cluster.peers"
            )
        };
        let mut log_at = Instant::now();
        loop {
            let reason =
                match decide(address, &self.own, &self.ask_all(&dialer, &others, Purpose::Survey).await) {
                    Step::Found(offer) => match self.is_at_own_address(&dialer).await {
                        Ok(true) => return Ok(Decision::Found(offer)),
                        Ok(false) => wrong_address("another server answers there"),
                        Err(error) => wrong_address(&format!("cannot reach itself there ({error})")),
                    },
                    Step::Fail(problem) => bail!(problem),
                    Step::Wait(reason) => match self.is_at_own_address(&dialer).await {
                        Ok(false) => wrong_address("another server answers there"),
                        Ok(true) | Err(_) => reason,
                    },
                    // Only the leader can admit this server, and any of the members may be the leader.
                    Step::Join(members) => {
                        let replies = self.ask_all(&dialer, &members, Purpose::Join).await;
                        for (_, reply) in &replies {
                            if let Ok(PeerReply { cluster, members: Some(list), .. }) = reply {
                                return Ok(Decision::Admitted { cluster: *cluster, members: list.clone() });
                            }
                        }
                        // This server has not asked the member whose address it has, so a majority may only seem lost.
                        match self.is_at_own_address(&dialer).await {
                            Ok(false) => wrong_address(&format!(
                                "another server answers there ({})",
                                list_problems(&replies)
                            )),
                            Ok(true) | Err(_) => describe_refusals(&replies, &self.settings.peers),
                        }
                    }
                };
            if Instant::now() >= log_at {
                log_at = Instant::now() + LOG_INTERVAL;
                tracing::warn!("waiting for the cluster: {reason}");
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Whether this server is the one that answers at its `advertise`.
    async fn is_at_own_address(&self, dialer: &Dialer) -> anyhow::Result<bool> {
        let NodeIdentity { address, key, .. } = &self.identity;
        Ok(dialer.open_query(address).await?.public_key == key.public_key())
    }

    async fn ask_all(&self, dialer: &Dialer, peers: &[String], purpose: Purpose) -> Vec<Surveyed> {
        let ask = async |peer: &String| {
            (peer.clone(), self.ask(dialer, peer, purpose).await.map_err(|error| format!("{error:#}")))
        };
        join_all(peers.iter().map(ask)).await
    }

    async fn ask(&self, dialer: &Dialer, peer: &str, purpose: Purpose) -> anyhow::Result<PeerReply> {
        let secret = Secret::load(&self.settings).await?;
        let connection = dialer.open_query(peer).await?;
        let keys = Keys { asking: self.identity.key.public_key(), answering: connection.public_key.clone() };
        let request = PeerRequest {
            address: self.identity.address.clone(),
            wants_to_join: purpose == Purpose::Join,
            newest_version: ClusterVersion::NEWEST.0,
        };
        let query =
            Query { peer: Some(secret.seal(Direction::Request, &keys, &request)), ..Query::default() };
        match connection.ask(query.encode_to_vec().into(), CONF_CHANGE_TIMEOUT * 2).await {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                bail!("it did not answer; check that it has the same secret")
            }
            reply => secret.open(Direction::Reply, &keys, &prost::Message::decode(reply?)?),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Survey,
    Join,
}

impl NodeHandler for Candidate {
    fn key(&self) -> Option<NodeKey> {
        Some(self.identity.key.clone())
    }

    fn admit<'a>(&'a self, _: &'a RemoteNode) -> BoxFuture<'a, Option<Admission>> {
        Box::pin(async { None })
    }

    fn serve_link(&self, _: u64, _: RemoteNode, _: Link) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn answer(&self, remote: RemoteNode, query: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let sealed = Query::decode(query).ok()?.peer?;
            let secret = Secret::load(&self.settings).await.ok()?;
            let keys = Keys { asking: remote.public_key, answering: self.identity.key.public_key() };
            secret.open::<PeerRequest>(Direction::Request, &keys, &sealed).ok()?;
            // `cluster.max_version` may have been reloaded during the wait.
            let reply = PeerReply { offer: upgrade_settings(&self.settings).offer().0, ..self.own.clone() };
            Some(secret.seal(Direction::Reply, &keys, &reply).encode_to_vec().into())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bbq_raft::Node;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use bbq_raft::ClusterConfig;

    use super::*;

    #[test]
    fn a_leader_that_is_not_listed_is_named() {
        let follower = PeerReply { leader: Some("b:1".to_owned()), ..PeerReply::default() };
        let replies = [("a:1".to_owned(), Ok(follower))];
        let text = describe_refusals(&replies, &["a:1".to_owned()]);
        assert!(text.contains("the leader, b:1,") && !text.contains("force-new"), "{text}");
        let text = describe_refusals(&replies, &["a:1".to_owned(), "b:1".to_owned()]);
        assert!(text.contains("a majority") && text.contains("force-new"), "{text}");
        let replies = ["a:1", "b:1"].map(|member| (member.to_owned(), Ok(PeerReply::default())));
        let text = describe_refusals(&replies, &["a:1", "b:1", "c:1"].map(str::to_owned));
        assert!(!text.contains("force-new"), "{text}");
    }

    fn settings(count: usize) -> ClusterSection {
        ClusterSection { peers: (0..count).map(|index| format!("{index}:1")).collect(), ..Default::default() }
    }

    /// The reply of a peer without data, in a list of `count` peers.
    fn empty_peer(count: usize) -> PeerReply {
        PeerReply { offer: ClusterVersion::NEWEST.0, ..PeerReply::new(&settings(count)) }
    }

    #[test]
    fn only_one_peer_founds_and_only_if_all_agree() {
        let empty = empty_peer(3);
        let with_data = PeerReply { has_data: true, ..empty.clone() };
        let step = |address, own: &PeerReply, other: Result<PeerReply, String>| {
            decide(address, own, &[("2:1".into(), other), ("other:1".into(), Ok(empty.clone()))])
        };
        assert_eq!(step("0:1", &empty, Ok(empty.clone())), Step::Found(ClusterVersion::NEWEST));
        assert_eq!(step("1:1", &with_data, Ok(empty.clone())), Step::Found(ClusterVersion::NEWEST));
        for (address, own, other) in [
            ("1:1", &empty, Ok(empty.clone())),
            ("0:1", &empty, Err("it is down".into())),
            ("0:1", &empty, Ok(with_data.clone())),
            ("0:1", &with_data, Ok(with_data.clone())),
            ("0:1", &empty, Ok(empty_peer(5))),
            ("0:1", &empty, Ok(PeerReply { bootstrap: false, ..empty.clone() })),
        ] {
            assert!(matches!(step(address, own, other.clone()), Step::Wait(_)), "{address} beside {other:?}");
        }
        let member = Ok(PeerReply { cluster: 7, ..empty.clone() });
        assert_eq!(step("0:1", &empty, member.clone()), Step::Join(vec!["2:1".into()]));
        assert!(matches!(step("0:1", &with_data, member), Step::Fail(_)));
    }

    #[test]
    fn the_founder_takes_the_lowest_offer_and_waits_for_a_peer_without_one() {
        let own = empty_peer(3);
        let step = |offers: [u32; 2]| {
            let survey =
                offers.map(|offer| (format!("peer:{offer}"), Ok(PeerReply { offer, ..own.clone() })));
            decide("0:1", &own, &survey)
        };
        assert_eq!(step([22, 21]), Step::Found(ClusterVersion(21)));
        assert!(matches!(step([0, 21]), Step::Wait(reason) if reason.contains("peer:0 is older than 0.1.0")));
    }

    #[test]
    fn a_binary_that_is_too_old_for_the_cluster_does_not_ask_to_join() {
        let own = empty_peer(2);
        let step = |cluster_version| {
            decide(
                "0:1",
                &own,
                &[("1:1".into(), Ok(PeerReply { cluster: 7, cluster_version, ..own.clone() }))],
            )
        };
        assert!(matches!(step(ClusterVersion::NEWEST.0), Step::Join(_)));
        assert!(
            matches!(step(ClusterVersion::NEWEST.0 + 1), Step::Fail(problem) if problem.contains("too old"))
        );
    }

    /// A peer in the simulation. A restart forgets its survey, and so does a decision.
    #[derive(Clone, Default)]
    struct Peer {
        cluster: u64,
        survey: BTreeMap<usize, Result<PeerReply, String>>,
    }

    /// Replies arrive one at a time, so a decision can rest on outdated ones. They fail at random, as in a
    /// partition. Peers restart, and may lose their disks as long as a cluster that has served keeps a majority.
    #[test]
    fn partitions_and_restarts_never_give_two_clusters() {
        for seed in 0..bbq_harness::scaled(200, 2000) {
            let mut rng = StdRng::seed_from_u64(seed);
            let count = [3, 5][rng.random_range(0..2)];
            let settings = settings(count);
            let reply = |peer: &Peer| PeerReply { cluster: peer.cluster, ..empty_peer(count) };
            let size = |peers: &[Peer], cluster| peers.iter().filter(|peer| peer.cluster == cluster).count();
            let mut peers = vec![Peer::default(); count];
            let mut founded = 0;
            let mut served = BTreeSet::new();
            for step in 0..1500 {
                let has_faults = step < 500;
                let index = rng.random_range(0..count);
                let other = (index + rng.random_range(1..count)) % count;
                let cluster = peers[index].cluster;
                if has_faults && rng.random_ratio(1, 20) {
                    let may_lose_disk = served.contains(&cluster) && size(&peers, cluster) > count / 2 + 1;
                    let loses_disk = (may_lose_disk || size(&peers, cluster) == 1) && rng.random();
                    peers[index] = Peer { cluster: if loses_disk { 0 } else { cluster }, ..Peer::default() };
                } else if cluster == 0 && peers[index].survey.len() < count - 1 {
                    let is_cut_off = has_faults && rng.random_ratio(1, 3);
                    let answer = if is_cut_off { Err("cut off".into()) } else { Ok(reply(&peers[other])) };
                    peers[index].survey.entry(other).or_insert(answer);
                } else if cluster == 0 {
                    let survey = std::mem::take(&mut peers[index].survey);
                    let survey: Vec<_> =
                        survey.into_iter().map(|(it, said)| (format!("{it}:1"), said)).collect();
                    match decide(&settings.peers[index], &reply(&peers[index]), &survey) {
                        Step::Found(_) => {
                            founded += 1;
                            peers[index].cluster = founded;
                        }
                        Step::Join(members) => {
                            let member = settings.peers.iter().position(|peer| *peer == members[0]).unwrap();
                            peers[index].cluster = peers[member].cluster;
                        }
                        Step::Wait(_) | Step::Fail(_) => {}
                    }
                }
                let cluster = peers[index].cluster;
                let nodes = (1..=size(&peers, cluster) as u64).map(|id| Node { id, ..Node::default() });
                if cluster != 0
                    && ClusterConfig::new(cluster, nodes.collect()).has_formed(settings.peers.len())
                {
                    served.insert(cluster);
                }
            }
            assert_eq!(served.len(), 1, "seed {seed}");
            assert!(peers.iter().all(|peer| served.contains(&peer.cluster)), "seed {seed}");
        }
    }
}
