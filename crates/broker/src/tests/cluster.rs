//! Clusters of in-process nodes, each with its own store, connected by channels.

use std::sync::Mutex;

use bbq_raft::{
    self as raft, ClusterConfig, ClusterStatus, DiskHealth, Mailbox, NodeCommand, RaftMessage, RaftOptions,
    SyncState, Transport,
};
use tokio::sync::{mpsc, oneshot};

use super::*;

type Senders = Arc<Mutex<Vec<Option<mpsc::Sender<RaftMessage>>>>>;

/// A network that drops only the messages to nodes that are down.
struct Network(Senders);

impl Transport for Network {
    fn send(&self, message: RaftMessage) {
        let sender = self.0.lock().unwrap()[usize::try_from(message.to()).unwrap() - 1].clone();
        let message = RaftMessage::decode(message.encode().into()).expect("an encoded message decodes");
        if let Some(sender) = sender {
            _ = sender.try_send(message);
        }
    }
}

struct Member {
    node: NodeHandle,
    task: JoinHandle<Result<ExitRole, Stopped>>,
}

struct Cluster {
    senders: Senders,
    directory: DataDirectory,
    members: Vec<Option<Member>>,
    disks: Vec<FaultyDisk>,
}

fn node(id: u64) -> raft::Node {
    raft::Node { id, ..raft::Node::default() }
}

impl Cluster {
    fn new(size: u64) -> Self {
        let senders = Arc::new(Mutex::new(vec![None; usize::try_from(size).unwrap()]));
        let directory = DataDirectory::new();
        let disks = (0..=size).map(|_| FaultyDisk::default()).collect();
        let mut cluster = Self { senders, directory, members: Vec::new(), disks };
        for id in 1..=size {
            cluster.members.push(None);
            let config = ClusterConfig::new(7, (1..=size).map(node).collect());
            cluster.start(id, Some(config));
        }
        cluster
    }

    fn start(&mut self, id: u64, config: Option<ClusterConfig>) {
        let index = usize::try_from(id).unwrap() - 1;
        let path = self.directory.path().join(id.to_string());
        let opened = Rig::store_on(&self.disks[index], &path, &StoreOptions::default());
        let (sender, inbound) = mpsc::channel(1000);
        self.senders.lock().unwrap()[index] = Some(sender);
        let mailbox = Mailbox { transport: Arc::new(Network(Arc::clone(&self.senders))), inbound };
        let options =
            config.map(|config| RaftOptions { id, initial_config: config, seed: id, listed_peers: 0 });
        let (started, handle) = NodeTask::start(opened, BrokerSettings::default(), options, mailbox).unwrap();
        self.members[index] = Some(Member { node: handle, task: tokio::spawn(started.run()) });
    }

    /// Waits for a leader, and returns its id and its handle.
    async fn leader(&self) -> (u64, Handle) {
        for _ in 0..3000 {
            for (index, member) in self.members.iter().enumerate() {
                if let Some(member) = member
                    && let Leadership::Local(handle) = &*member.node.leadership.borrow()
                {
                    return (index as u64 + 1, handle.clone());
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("no leader was elected")
    }

    async fn status(&self, id: u64) -> ClusterStatus {
        let (reply, status) = oneshot::channel();
        let member = self.members[usize::try_from(id).unwrap() - 1].as_ref().unwrap();
        member.node.commands.send(NodeCommand::Status(reply)).ok().unwrap();
        status.await.unwrap()
    }

    /// Waits until every running node has caught up.
    async fn wait_until_caught_up(&self) {
        for member in self.members.iter().flatten() {
            member
                .node
                .sync_state
                .clone()
                .wait_for(|sync_state| *sync_state == SyncState::CaughtUp)
                .await
                .unwrap();
        }
    }

    /// Disconnects a node and aborts its task, without a last checkpoint.
    async fn kill(&mut self, id: u64) {
        let index = usize::try_from(id).unwrap() - 1;
        self.senders.lock().unwrap()[index] = None;
        let member = self.members[index].take().unwrap();
        member.task.abort();
        _ = member.task.await;
    }

    async fn stop(&mut self) {
        for member in self.members.iter_mut().filter_map(Option::take) {
            member.node.commands.send(NodeCommand::Stop).ok().unwrap();
            member.task.await.unwrap().unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn confirmed_messages_survive_the_loss_of_the_leader() {
    let mut cluster = Cluster::new(3);
    let (first, handle) = cluster.leader().await;
    let queue: QueueName = "jobs".parse().unwrap();
    handle.create(queue.clone(), QueueSettings::default()).await.unwrap();
    let publish = async |handle: &Handle, body: &'static str| {
        let content = Content(Bytes::from_static(body.as_bytes()));
        handle.publish(queue.clone(), vec![content]).await.unwrap();
    };
    publish(&handle, "a").await;
    publish(&handle, "b").await;
    let mut stream = handle.subscribe(queue.clone(), consumer_options(1)).await.unwrap();
    assert_eq!(next(&mut stream, 1).await, pairs(&["a"], 1));
    cluster.kill(first).await;
    assert!(handle.show(queue.clone()).await.is_err(), "the old leader must not serve requests");

    let (second, handle) = cluster.leader().await;
    assert_ne!(first, second);
    publish(&handle, "c").await;
    let mut stream = handle.subscribe(queue.clone(), consumer_options(10)).await.unwrap();
    let mut all = next(&mut stream, 3).await;
    all.sort();
    assert_eq!(all, [("a".to_owned(), 2), ("b".to_owned(), 1), ("c".to_owned(), 1)]);

    cluster.start(first, Some(ClusterConfig::default()));
    cluster.kill(second).await;
    let (_, handle) = cluster.leader().await;
    assert_eq!(
        handle.show(queue.clone()).await.unwrap().depth.messages(),
        3,
        "the restarted node has caught up"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_change_that_a_new_leader_overwrites_is_never_published() {
    let mut cluster = Cluster::new(3);
    let (old, handle) = cluster.leader().await;
    let change = |id: &str, row: Option<&'static str>| {
        vec![bbq_types::RowChange { key: bbq_types::RowKey::token(id), value: row.map(Bytes::from) }]
    };
    handle.change_tokens(change("kept", Some("row"))).await.unwrap();
    let mut tokens = handle.tokens().clone();
    let others: Vec<u64> = (1..=3).filter(|&id| id != old).collect();
    for &id in &others {
        cluster.kill(id).await;
    }
    assert_eq!(handle.change_tokens(change("kept", None)).await, Err(BrokerError::LeaderChanged));
    // The node answers this as a follower, after it has looked at its tokens.
    cluster.status(old).await;
    assert!(tokens.borrow().get("kept").is_some(), "an uncommitted revocation took effect");

    let index = usize::try_from(old).unwrap() - 1;
    let inbox = cluster.senders.lock().unwrap()[index].take();
    for &id in &others {
        cluster.start(id, Some(ClusterConfig::default()));
    }
    let (_, handle) = cluster.leader().await;
    assert!(handle.tokens().borrow().get("kept").is_some(), "a new leader starts with all committed tokens");
    handle.change_tokens(change("new", Some("row"))).await.unwrap();
    cluster.senders.lock().unwrap()[index] = inbox;
    let has_caught_up = |rows: &bbq_types::RowTable| {
        assert!(rows.get("kept").is_some(), "an overwritten revocation took effect");
        rows.get("new").is_some()
    };
    tokens.wait_for(has_caught_up).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_missing_file_ends_like_a_deposed_one_and_unlocks_its_directory() {
    let mut cluster = Cluster::new(3);
    let (leader, handle) = cluster.leader().await;
    let jobs: QueueName = "jobs".parse().unwrap();
    let idle: QueueName = "idle".parse().unwrap();
    for queue in [&jobs, &idle] {
        handle.create(queue.clone(), QueueSettings::default()).await.unwrap();
    }
    handle.publish(jobs.clone(), vec![Content(Bytes::from(vec![7; 100_000]))]).await.unwrap();
    let mut stream = handle.subscribe(idle, consumer_options(1)).await.unwrap();
    let _backup = handle.backup().await.unwrap();
    let directory = cluster.directory.path().join(leader.to_string());
    std::fs::remove_file(directory.join("FORMAT")).unwrap();

    // The scrub finds that.
    assert_eq!(stream.next().await.unwrap().err(), Some(BrokerError::LeaderChanged));
    assert_eq!(handle.show(jobs.clone()).await.err(), Some(BrokerError::LeaderChanged));
    let member = cluster.members[usize::try_from(leader).unwrap() - 1].take().unwrap();
    let stopped = member.task.await.unwrap();

    assert!(matches!(&stopped, Err(Stopped::Damaged(reason)) if reason.contains("FORMAT")), "{stopped:?}");
    assert!(matches!(*member.node.leadership.borrow(), Leadership::Unknown));
    std::fs::copy(
        cluster.directory.path().join((leader % 3 + 1).to_string()).join("FORMAT"),
        directory.join("FORMAT"),
    )
    .unwrap();
    store::lock_directory(&directory).expect("neither the handle nor the backup holds the lock");
    let (_, handle) = cluster.leader().await;
    assert_eq!(handle.show(jobs).await.unwrap().depth.messages(), 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_node_becomes_a_cluster_without_interruption() {
    let mut cluster = Cluster::new(0);
    *cluster.senders.lock().unwrap() = vec![None];
    cluster.members.push(None);
    cluster.start(1, None);
    let (_, handle) = cluster.leader().await;
    let queue: QueueName = "jobs".parse().unwrap();
    handle.create(queue.clone(), QueueSettings::default()).await.unwrap();
    let mut stream = handle.subscribe(queue.clone(), consumer_options(10)).await.unwrap();
    let options =
        RaftOptions { id: 1, initial_config: ClusterConfig::new(7, vec![node(1)]), seed: 1, listed_peers: 0 };
    let (reply, bootstrapped) = oneshot::channel();
    cluster.members[0]
        .as_ref()
        .unwrap()
        .node
        .commands
        .send(NodeCommand::Bootstrap(options, reply))
        .ok()
        .unwrap();
    bootstrapped.await.unwrap().unwrap();
    handle.publish(queue.clone(), vec![Content(Bytes::from_static(b"a"))]).await.unwrap();
    assert_eq!(next(&mut stream, 1).await, pairs(&["a"], 1), "the stream stays open");
    let config = cluster.members[0].as_ref().unwrap().node.config.borrow().clone();
    assert_eq!((config.cluster_id, config.voters), (7, vec![1]));
    cluster.stop().await;
    // The node is still a cluster member after a restart.
    cluster.start(1, Some(ClusterConfig::new(7, vec![node(1)])));
    let (_, handle) = cluster.leader().await;
    assert_eq!(handle.show(queue).await.unwrap().depth.messages(), 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_leaves_a_full_disk_and_a_full_majority_refuses_only_publishes() {
    const FREE: u64 = 64 << 20;
    let mut cluster = Cluster::new(3);
    let queue = cluster.create_queue().await;
    cluster.publish(&queue, 1).await;
    let (first, _) = cluster.leader().await;
    cluster.disks[position(first)].set_free_bytes(FREE / 2);
    cluster.hand_over_for(first, raft::HandoverReason::DiskLow).await;
    let mut leadership = cluster.members[position(first)].as_ref().unwrap().node.leadership.clone();
    leadership.wait_for(|leadership| matches!(leadership, Leadership::Remote(_))).await.unwrap();

    let (second, _) = cluster.leader().await;
    assert_ne!(first, second);
    cluster.until_status(|status| status.node(first).is_some_and(|node| node.report.disk_low)).await;
    // Replication to the full node pauses while the others have space; otherwise it would run out and stop.
    for _ in 0..20 {
        cluster.publish(&queue, 1).await;
    }
    cluster.until_status(|status| status.node(first).is_some_and(|node| node.is_catching_up)).await;
    let (second, handle) = cluster.leader().await;
    let status = cluster.status(second).await;
    assert!(status.node(first).unwrap().match_index < status.last_index, "{status:?}");
    let third = 6 - first - second;
    cluster.disks[position(third)].set_free_bytes(FREE / 2);
    let mut rejected = Ok(());
    for _ in 0..2000 {
        rejected = handle.publish(queue.clone(), vec![Content(Bytes::from_static(b"x"))]).await.map(drop);
        if rejected.is_err() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(rejected, Err(BrokerError::ClusterFull));
    let mut stream = handle.subscribe(queue.clone(), consumer_options(1)).await.unwrap();
    assert_eq!(next(&mut stream, 1).await, pairs(&["x"], 1), "consuming still works");
    cluster.stop().await;
}

fn position(id: u64) -> usize {
    usize::try_from(id).unwrap() - 1
}

impl Cluster {
    /// Publishes on whichever node leads, until that succeeds.
    async fn publish(&self, queue: &QueueName, bytes: usize) {
        let content = Content(vec![b'x'; bytes].into());
        for _ in 0..1000 {
            if self.leader().await.1.publish(queue.clone(), vec![content.clone()]).await.is_ok() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("no leader accepts a publish");
    }

    /// Creates a queue, and waits until all nodes have it.
    async fn create_queue(&self) -> QueueName {
        let queue: QueueName = "jobs".parse().unwrap();
        // Nodes that start slowly can depose the first leader.
        let create = async || self.leader().await.1.create(queue.clone(), QueueSettings::default()).await;
        if create().await.is_err() {
            self.until_replicated().await;
            create().await.unwrap();
        }
        self.until_replicated().await;
        queue
    }

    /// Waits until the leader's status satisfies `condition`.
    async fn until_status(&self, condition: impl Fn(&ClusterStatus) -> bool) {
        for _ in 0..6000 {
            let status = self.status(self.leader().await.0).await;
            if !status.nodes.is_empty() && condition(&status) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("timed out: {:?}", self.status(self.leader().await.0).await);
    }

    async fn until_replicated(&self) {
        self.until_status(|status| status.nodes.iter().all(|node| node.match_index == status.last_index))
            .await;
    }

    /// Does the server's part of a handover: waits until the leader `id` asks for one, and transfers its leadership.
    async fn hand_over_for(&self, id: u64, reason: raft::HandoverReason) {
        let node = &self.members[position(id)].as_ref().unwrap().node;
        node.handover_reason.clone().wait_for(|asked| *asked == Some(reason)).await.unwrap();
        while let Some(&successor) = self.status(id).await.successors.first() {
            node.commands.send(NodeCommand::TransferLeader(successor)).ok().unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn until_stalled(&self, id: u64) {
        let mut is_stalled = self.members[position(id)].as_ref().unwrap().node.is_disk_stalled.clone();
        let stalled = tokio::time::timeout(Duration::from_secs(60), is_stalled.wait_for(|it| *it));
        stalled.await.expect("the stall is detected").unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_reads_about_as_much_as_a_returning_follower_has_missed() {
    const MESSAGE_BYTES: usize = 256 << 10;
    const MISSED_BYTES: u64 = 60 * MESSAGE_BYTES as u64;
    let mut cluster = Cluster::new(3);
    let queue = cluster.create_queue().await;
    cluster.kill(3).await;
    for _ in 0..60 {
        cluster.publish(&queue, MESSAGE_BYTES).await;
    }
    // A restart empties the entry cache.
    for id in [1, 2] {
        cluster.kill(id).await;
        cluster.start(id, Some(ClusterConfig::default()));
    }
    cluster.publish(&queue, 1).await;
    cluster.until_status(|status| status.node(3).unwrap().is_catching_up).await;
    let disks = cluster.disks[..2].to_vec();
    let bytes_read = || disks.iter().map(FaultyDisk::bytes_read).sum::<u64>();
    let read_before = bytes_read();
    cluster.start(3, Some(ClusterConfig::default()));
    cluster.until_replicated().await;
    let read = bytes_read() - read_before;
    assert!((MISSED_BYTES..3 * MISSED_BYTES).contains(&read), "read {read} bytes to send {MISSED_BYTES}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_disk_hangs_becomes_a_follower_and_takes_no_entries_until_the_disk_works() {
    let mut cluster = Cluster::new(3);
    let queue = cluster.create_queue().await;
    let (hung, _) = cluster.leader().await;
    let frozen = cluster.disks[position(hung)].freeze();
    for _ in 0..10 {
        cluster.publish(&queue, 1).await;
    }
    cluster.hand_over_for(hung, raft::HandoverReason::DiskStalled).await;
    // It follows the new leader although it cannot save the new term.
    let mut leadership = cluster.members[position(hung)].as_ref().unwrap().node.leadership.clone();
    leadership.wait_for(|leadership| matches!(leadership, Leadership::Remote(_))).await.unwrap();
    cluster.until_status(|status| status.node(hung).unwrap().report.disk_health == DiskHealth::Stalled).await;

    let (leader, _) = cluster.leader().await;
    let commands = &cluster.members[position(leader)].as_ref().unwrap().node.commands;
    commands.send(NodeCommand::TransferLeader(hung)).ok().unwrap();
    let last_index = cluster.status(hung).await.last_index;
    for _ in 0..10 {
        cluster.publish(&queue, 1).await;
    }
    let status = cluster.status(hung).await;
    assert!(status.is_disk_stalled && status.leader != Some(hung), "{status:?}");
    assert_eq!(status.last_index, last_index);

    drop(frozen);
    cluster.until_replicated().await;
    assert!(!cluster.status(hung).await.is_disk_stalled);
    cluster.stop().await;
}

/// Its disk had nothing to write, so nobody knew. It begins a new term that it cannot save.
#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_to_a_node_whose_disk_hangs_fails_and_reveals_the_stall() {
    let mut cluster = Cluster::new(3);
    let queue = cluster.create_queue().await;
    let (leader, _) = cluster.leader().await;
    let hung = leader % 3 + 1;
    let frozen = cluster.disks[position(hung)].freeze();
    let commands = &cluster.members[position(leader)].as_ref().unwrap().node.commands;
    commands.send(NodeCommand::TransferLeader(hung)).ok().unwrap();
    cluster.publish(&queue, 1).await;
    cluster.until_status(|status| status.node(hung).unwrap().report.disk_health == DiskHealth::Stalled).await;
    cluster.publish(&queue, 1).await;
    drop(frozen);
    cluster.until_replicated().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_stays_where_it_is_when_all_disks_hang_at_once() {
    let mut cluster = Cluster::new(3);
    let queue = cluster.create_queue().await;
    let (_, handle) = cluster.leader().await;
    let frozen: Vec<_> = cluster.disks.iter().map(FaultyDisk::freeze).collect();
    let publish = handle.publish(queue, vec![Content(Bytes::from_static(b"a"))]);
    let thaw = async {
        for id in 1..=3 {
            cluster.until_stalled(id).await;
        }
        drop(frozen);
    };
    // A change of leader would fail the call.
    tokio::join!(publish, thaw).0.unwrap();
    cluster.stop().await;
}

/// A publish needs both remaining nodes, and one of them is running out of space.
#[tokio::test(flavor = "multi_thread")]
async fn with_one_node_down_a_full_disk_on_another_refuses_publishes() {
    let mut cluster = Cluster::new(3);
    let (leader, handle) = cluster.leader().await;
    let queue: QueueName = "jobs".parse().unwrap();
    handle.create(queue.clone(), QueueSettings::default()).await.unwrap();
    cluster.kill(leader % 3 + 1).await;
    cluster.disks[usize::try_from((leader + 1) % 3).unwrap()].set_free_bytes(32 << 20);
    let publish = || handle.publish(queue.clone(), vec![Content(Bytes::from_static(b"a"))]);
    let rejected = async {
        loop {
            match publish().await {
                Ok(_) => tokio::time::sleep(Duration::from_millis(10)).await,
                Err(rejected) => break rejected,
            }
        }
    };
    let rejected = tokio::time::timeout(Duration::from_secs(60), rejected).await;
    assert_eq!(rejected, Ok(BrokerError::ClusterFull));
}

fn copy_all(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for file in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(file.file_name());
        if file.file_type().unwrap().is_dir() {
            copy_all(&file.path(), &to);
        } else {
            std::fs::copy(file.path(), to).unwrap();
        }
    }
}

/// The restored node and a lagging one commit conflicting entries. The third node must not silently follow
/// them.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_restored_from_an_old_copy_is_detected_by_an_up_to_date_node() {
    let mut cluster = Cluster::new(3);
    let (leader, handle) = cluster.leader().await;
    let restored = leader % 3 + 1;
    let offline = (leader + 1) % 3 + 1;
    let queue: QueueName = "jobs".parse().unwrap();
    handle.create(queue.clone(), QueueSettings::default()).await.unwrap();
    cluster.kill(restored).await;
    let directory = cluster.directory.path().join(restored.to_string());
    let old = cluster.directory.path().join("old");
    copy_all(&directory, &old);
    cluster.start(restored, Some(ClusterConfig::default()));
    cluster.wait_until_caught_up().await;
    cluster.kill(offline).await;
    let publish = async |handle: &Handle, count: usize| {
        for _ in 0..count {
            handle.publish(queue.clone(), vec![Content(Bytes::from_static(b"a"))]).await.unwrap();
        }
    };
    publish(&handle, 20).await;
    // A backup forces a checkpoint, which contains only committed entries.
    drop(handle.backup().await.unwrap());
    cluster.kill(restored).await;
    cluster.kill(leader).await;
    std::fs::remove_dir_all(&directory).unwrap();
    copy_all(&old, &directory);

    cluster.start(restored, Some(ClusterConfig::default()));
    cluster.start(offline, Some(ClusterConfig::default()));
    let (_, handle) = cluster.leader().await;
    publish(&handle, 1).await;
    cluster.start(leader, Some(ClusterConfig::default()));
    let contradicted = &mut cluster.members[usize::try_from(leader).unwrap() - 1];
    let ended = tokio::time::timeout(Duration::from_secs(60), contradicted.take().unwrap().task);
    let error = ended.await.expect("the node stops").unwrap().unwrap_err().to_string();
    assert!(error.contains("another node lost acknowledged entries"), "{error}");
    cluster.stop().await;
}

#[tokio::test]
async fn a_driver_that_is_always_ready_does_not_starve_the_checkpoint_timer() {
    let cluster = Cluster::new(1);
    let (_, leader) = cluster.leader().await;
    let mut metrics = leader.queue_metrics();
    // The timer publishes the metrics, and also ticks once at the start.
    assert!(metrics.changed().await);
    tokio::time::pause();
    let commands = &cluster.members[0].as_ref().unwrap().node.commands;
    let request_status = |_| {
        let (reply, status) = oneshot::channel();
        commands.send(NodeCommand::Status(reply)).ok().unwrap();
        status
    };
    let mut statuses: Vec<_> = (0..30_000).map(request_status).collect();
    tokio::time::advance(Duration::from_millis(StoreOptions::default().checkpoint_interval_ms + 1)).await;
    assert!(metrics.changed().await);
    assert!(statuses.pop().unwrap().try_recv().is_err(), "the timer has waited for all commands");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_has_the_newest_version_and_the_leader_knows_every_offer() {
    let newest = bbq_types::ClusterVersion::NEWEST;
    let mut cluster = Cluster::new(3);
    cluster.create_queue().await;
    cluster.until_status(|status| status.nodes.iter().all(|node| node.report.offer == Some(newest))).await;
    for id in 1..=3 {
        let upgrade = cluster.status(id).await.upgrade;
        assert_eq!((upgrade.version, upgrade.pending), (newest, None));
    }
    cluster.stop().await;
}

/// On a slow link, heartbeats overtake the entries.
#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_that_gets_only_heartbeats_has_not_caught_up() {
    let mut cluster = Cluster::new(3);
    let (leader, handle) = cluster.leader().await;
    let lagging = leader % 3 + 1;
    let index = usize::try_from(lagging).unwrap() - 1;
    cluster.wait_until_caught_up().await;
    cluster.kill(lagging).await;
    let queue: QueueName = "jobs".parse().unwrap();
    handle.create(queue, QueueSettings::default()).await.unwrap();

    // The node starts on a copy of the network, so that the others reach it only through `link`.
    let network = Arc::clone(&cluster.senders);
    cluster.senders = Arc::new(Mutex::new(network.lock().unwrap().clone()));
    cluster.start(lagging, Some(ClusterConfig::default()));
    let inbox = cluster.senders.lock().unwrap()[index].clone().unwrap();
    let sync_state = cluster.members[index].as_ref().unwrap().node.sync_state.clone();
    let (sender, mut link) = mpsc::channel(1000);
    network.lock().unwrap()[index] = Some(sender);
    let mut heartbeats = 0;
    while heartbeats < 12 {
        assert_eq!(*sync_state.borrow(), SyncState::CatchingUp);
        let message = link.recv().await.unwrap();
        if !message.is_append() {
            inbox.send(message).await.unwrap();
            heartbeats += 1;
        }
    }
    network.lock().unwrap()[index] = Some(inbox);
    cluster.wait_until_caught_up().await;
    cluster.stop().await;
}
