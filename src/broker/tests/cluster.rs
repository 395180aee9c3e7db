//! Three nodes, each with a store of its own: whoever leads answers, and what was answered outlives it.

use std::sync::Mutex;

use tokio::sync::{mpsc, oneshot};

use super::*;
use crate::raft::{
    self, ClusterConfig, ClusterStatus, FEATURE_VERSION, Mailbox, NodeCommand, RaftError, RaftMessage,
    RaftOptions, SyncState, Transport,
};

type Lines = Arc<Mutex<Vec<Option<mpsc::Sender<RaftMessage>>>>>;

/// A network that loses nothing but what the dead were sent.
struct Network(Lines);

impl Transport for Network {
    fn send(&self, letter: RaftMessage) {
        let line = self.0.lock().unwrap()[usize::try_from(letter.to()).unwrap() - 1].clone();
        let letter = RaftMessage::decode(letter.encode().into()).expect("it is a letter");
        if let Some(line) = line {
            _ = line.try_send(letter);
        }
    }
}

struct Member {
    node: NodeHandle,
    task: JoinHandle<Result<ExitRole, Stopped>>,
}

struct Cluster {
    lines: Lines,
    directory: tempfile::TempDir,
    members: Vec<Option<Member>>,
    disks: Vec<FaultyDisk>,
    /// The newest entries that those know that start.
    level: u32,
}

fn node(number: u64) -> raft::Node {
    raft::Node { id: number, address: String::new() }
}

impl Cluster {
    fn new(size: u64) -> Self {
        let lines = Arc::new(Mutex::new(vec![None; usize::try_from(size).unwrap()]));
        let directory = tempfile::tempdir().unwrap();
        let disks = (0..=size).map(|_| FaultyDisk::default()).collect();
        let mut cluster = Self { lines, directory, members: Vec::new(), disks, level: FEATURE_VERSION };
        for number in 1..=size {
            cluster.members.push(None);
            cluster.start(number, Some(ClusterConfig::new(7, (1..=size).map(node).collect())));
        }
        cluster
    }

    fn start(&mut self, number: u64, charter: Option<ClusterConfig>) {
        self.try_start(number, charter).unwrap();
    }

    fn try_start(&mut self, number: u64, charter: Option<ClusterConfig>) -> Result<(), NodeError> {
        let place = usize::try_from(number).unwrap() - 1;
        let path = self.directory.path().join(number.to_string());
        let opened = Rig::store_on(&self.disks[place], &path, &StoreOptions::default());
        let (line, letters) = mpsc::channel(1000);
        self.lines.lock().unwrap()[place] = Some(line);
        let mail = Mailbox { transport: Arc::new(Network(Arc::clone(&self.lines))), inbound: letters };
        let part = charter.map(|charter| RaftOptions {
            id: number,
            initial_config: charter,
            seed: number,
            feature_version: self.level,
        });
        let (started, handle) = NodeTask::start(opened, BrokerSettings::default(), part, mail)?;
        self.members[place] = Some(Member { node: handle, task: tokio::spawn(started.run()) });
        Ok(())
    }

    /// Waits for a leader, and returns its number and its handle.
    async fn leader(&self) -> (u64, Handle) {
        for _ in 0..3000 {
            for (place, member) in self.members.iter().enumerate() {
                if let Some(member) = member
                    && let Leadership::Local(handle) = &*member.node.leadership.borrow()
                {
                    return (place as u64 + 1, handle.clone());
                }
            }
            tokio::time::sleep(StdDuration::from_millis(10)).await;
        }
        panic!("nobody leads")
    }

    fn charter(&self, number: u64) -> tokio::sync::watch::Receiver<ClusterConfig> {
        self.members[usize::try_from(number).unwrap() - 1].as_ref().unwrap().node.config.clone()
    }

    async fn look(&self, number: u64) -> ClusterStatus {
        let (reply, look) = oneshot::channel();
        let member = self.members[usize::try_from(number).unwrap() - 1].as_ref().unwrap();
        member.node.commands.send(NodeCommand::Status(reply)).ok().unwrap();
        look.await.unwrap()
    }

    /// Waits until each node that follows has all entries.
    async fn until_all_are_level(&self) {
        for member in self.members.iter().flatten() {
            member
                .node
                .sync_state
                .clone()
                .wait_for(|standing| *standing == SyncState::CaughtUp)
                .await
                .unwrap();
        }
    }

    /// Nobody hears of it any more, and what it did not store is gone.
    async fn kill(&mut self, number: u64) {
        let place = usize::try_from(number).unwrap() - 1;
        self.lines.lock().unwrap()[place] = None;
        let member = self.members[place].take().unwrap();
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
async fn what_was_answered_outlives_the_leader() {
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
    let mut stream = handle.subscribe(queue.clone(), terms(1)).await.unwrap();
    assert_eq!(next(&mut stream, 1).await, pairs(&["a"], 1));
    cluster.kill(first).await;
    assert!(handle.show(queue.clone()).await.is_err(), "it does not lead any more");

    let (second, handle) = cluster.leader().await;
    assert_ne!(first, second);
    publish(&handle, "c").await;
    let mut stream = handle.subscribe(queue.clone(), terms(10)).await.unwrap();
    let mut all = next(&mut stream, 3).await;
    all.sort();
    assert_eq!(all, [("a".to_owned(), 2), ("b".to_owned(), 1), ("c".to_owned(), 1)]);

    cluster.start(first, Some(ClusterConfig::default()));
    cluster.kill(second).await;
    let (_, handle) = cluster.leader().await;
    assert_eq!(handle.show(queue.clone()).await.unwrap().depth.messages(), 3, "it has caught up");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_becomes_a_cluster_while_it_serves() {
    let mut cluster = Cluster::new(0);
    *cluster.lines.lock().unwrap() = vec![None];
    cluster.members.push(None);
    cluster.start(1, None);
    let (_, handle) = cluster.leader().await;
    let queue: QueueName = "jobs".parse().unwrap();
    handle.create(queue.clone(), QueueSettings::default()).await.unwrap();
    let mut stream = handle.subscribe(queue.clone(), terms(10)).await.unwrap();
    let part = RaftOptions {
        id: 1,
        initial_config: ClusterConfig::new(7, vec![node(1)]),
        seed: 1,
        feature_version: FEATURE_VERSION,
    };
    let (reply, founded) = oneshot::channel();
    cluster.members[0]
        .as_ref()
        .unwrap()
        .node
        .commands
        .send(NodeCommand::Bootstrap(part, reply))
        .ok()
        .unwrap();
    founded.await.unwrap().unwrap();
    handle.publish(queue.clone(), vec![Content(Bytes::from_static(b"a"))]).await.unwrap();
    assert_eq!(next(&mut stream, 1).await, pairs(&["a"], 1), "streams stand");
    let charter = cluster.members[0].as_ref().unwrap().node.config.borrow().clone();
    assert_eq!((charter.cluster_id, charter.voters), (7, vec![1]));
    cluster.stop().await;
    // It is still one after a restart: its charter says so.
    cluster.start(1, Some(ClusterConfig::new(7, vec![node(1)])));
    let (_, handle) = cluster.leader().await;
    assert_eq!(handle.show(queue).await.unwrap().depth.messages(), 1);
    cluster.stop().await;
}

/// While nodes are updated one by one, all of them can carry out what a leader writes.
#[tokio::test(flavor = "multi_thread")]
async fn newer_entries_wait_until_all_nodes_know_them() {
    let mut cluster = Cluster::new(3);
    cluster.level = FEATURE_VERSION + 1;
    for number in [1, 2, 3] {
        let (leader, _) = cluster.leader().await;
        assert_eq!(
            cluster.charter(leader).borrow().feature_version,
            FEATURE_VERSION,
            "node {number} is not updated yet"
        );
        cluster.kill(number).await;
        cluster.start(number, Some(ClusterConfig::default()));
        cluster.until_all_are_level().await;
    }
    let mut charter = cluster.charter(1);
    charter.wait_for(|charter| charter.feature_version == FEATURE_VERSION + 1).await.unwrap();

    cluster.kill(1).await;
    cluster.level = FEATURE_VERSION;
    let refused = cluster.try_start(1, Some(ClusterConfig::default())).unwrap_err();
    assert!(
        matches!(refused, NodeError::Raft(RaftError::UnsupportedVersion { required, supported: FEATURE_VERSION }) if required == FEATURE_VERSION + 1),
        "{refused}"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_room_leads_and_without_any_only_publishes_are_refused() {
    const FREE: u64 = 64 << 20;
    let mut cluster = Cluster::new(3);
    let (first, handle) = cluster.leader().await;
    let queue: QueueName = "jobs".parse().unwrap();
    handle.create(queue.clone(), QueueSettings::default()).await.unwrap();
    let publish =
        async |handle: &Handle| handle.publish(queue.clone(), vec![Content(Bytes::from_static(b"a"))]).await;
    publish(&handle).await.unwrap();
    let place = |number: u64| usize::try_from(number).unwrap() - 1;
    cluster.disks[place(first)].set_free_bytes(FREE / 2);
    let mut office = cluster.members[place(first)].as_ref().unwrap().node.leadership.clone();
    office.wait_for(|office| matches!(office, Leadership::Remote(_))).await.unwrap();

    let (second, handle) = cluster.leader().await;
    assert_ne!(first, second);
    // The full one gets no more as long as the others have room, or it would end.
    for _ in 0..20 {
        publish(&handle).await.unwrap();
    }
    tokio::time::sleep(StdDuration::from_millis(500)).await;
    let look = cluster.look(second).await;
    assert!(look.node(first).unwrap().match_index < look.last_index, "{look:?}");
    let third = 6 - first - second;
    cluster.disks[place(third)].set_free_bytes(FREE / 2);
    let mut refused = Ok(());
    for _ in 0..2000 {
        refused = publish(&handle).await.map(drop);
        if refused.is_err() {
            break;
        }
        tokio::time::sleep(StdDuration::from_millis(10)).await;
    }
    assert_eq!(refused, Err(BrokerError::ClusterFull));
    let mut stream = handle.subscribe(queue.clone(), terms(1)).await.unwrap();
    assert_eq!(next(&mut stream, 1).await, pairs(&["a"], 1), "what frees room goes on");
    cluster.stop().await;
}

/// The two that are left must both store what is published, and one of them can't for long.
#[tokio::test(flavor = "multi_thread")]
async fn while_one_node_is_away_a_full_disk_on_another_refuses_publishes() {
    let mut cluster = Cluster::new(3);
    let (leader, handle) = cluster.leader().await;
    let queue: QueueName = "jobs".parse().unwrap();
    handle.create(queue.clone(), QueueSettings::default()).await.unwrap();
    cluster.kill(leader % 3 + 1).await;
    cluster.disks[usize::try_from((leader + 1) % 3).unwrap()].set_free_bytes(32 << 20);
    let publish = || handle.publish(queue.clone(), vec![Content(Bytes::from_static(b"a"))]);
    let refused = async {
        loop {
            match publish().await {
                Ok(_) => tokio::time::sleep(StdDuration::from_millis(10)).await,
                Err(refused) => break refused,
            }
        }
    };
    let refused = tokio::time::timeout(StdDuration::from_secs(60), refused).await;
    assert_eq!(refused, Ok(BrokerError::ClusterFull));
}

/// Flips the last byte of the last entry in a journal, as a failing disk may.
fn damage(journal: &Path) {
    let files = std::fs::read_dir(journal).unwrap().map(|file| file.unwrap().path());
    let last = files.filter(|path| path.extension().is_some_and(|it| it == "seg")).max().unwrap();
    let mut bytes = std::fs::read(&last).unwrap();
    let end = bytes.iter().rposition(|&byte| byte != 0).unwrap();
    bytes[end] ^= 1;
    std::fs::write(last, bytes).unwrap();
}

/// Its vote would make a node lead that never had what the disk took from this one.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_journal_was_damaged_lets_the_others_choose_a_leader() {
    let mut cluster = Cluster::new(3);
    let (leader, handle) = cluster.leader().await;
    let (torn, away) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let queue: QueueName = "jobs".parse().unwrap();
    handle.create(queue.clone(), QueueSettings::default()).await.unwrap();
    cluster.kill(away).await;
    handle.publish(queue.clone(), vec![Content(Bytes::from_static(b"a"))]).await.unwrap();
    // The other one may hear with the next entry only that this is agreed upon.
    cluster.kill(leader).await;
    cluster.kill(torn).await;
    damage(&cluster.directory.path().join(torn.to_string()).join("journal"));
    cluster.start(torn, Some(ClusterConfig::default()));
    cluster.start(away, Some(ClusterConfig::default()));
    let elected = tokio::time::timeout(StdDuration::from_secs(3), cluster.leader()).await;
    assert!(elected.is_err(), "node {} leads without the message", elected.unwrap().0);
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

/// Two of three agree on something else then. The third one must not follow them as if nothing had happened.
#[tokio::test(flavor = "multi_thread")]
async fn an_old_copy_of_a_directory_is_found_out_by_those_who_know_more() {
    let mut cluster = Cluster::new(3);
    let (leader, handle) = cluster.leader().await;
    let (restored, away) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let queue: QueueName = "jobs".parse().unwrap();
    handle.create(queue.clone(), QueueSettings::default()).await.unwrap();
    cluster.kill(restored).await;
    let directory = cluster.directory.path().join(restored.to_string());
    let old = cluster.directory.path().join("old");
    copy_all(&directory, &old);
    cluster.start(restored, Some(ClusterConfig::default()));
    cluster.until_all_are_level().await;
    cluster.kill(away).await;
    let publish = async |handle: &Handle, count: usize| {
        for _ in 0..count {
            handle.publish(queue.clone(), vec![Content(Bytes::from_static(b"a"))]).await.unwrap();
        }
    };
    publish(&handle, 20).await;
    // Its checkpoint has nothing that was not agreed upon.
    drop(handle.backup().await.unwrap());
    cluster.kill(restored).await;
    cluster.kill(leader).await;
    std::fs::remove_dir_all(&directory).unwrap();
    copy_all(&old, &directory);

    cluster.start(restored, Some(ClusterConfig::default()));
    cluster.start(away, Some(ClusterConfig::default()));
    let (_, handle) = cluster.leader().await;
    publish(&handle, 1).await;
    cluster.start(leader, Some(ClusterConfig::default()));
    let contradicted = &mut cluster.members[usize::try_from(leader).unwrap() - 1];
    let ended = tokio::time::timeout(StdDuration::from_secs(60), contradicted.take().unwrap().task);
    let why = ended.await.expect("it ends").unwrap().unwrap_err().to_string();
    assert!(why.contains("another node lost acknowledged entries"), "{why}");
    cluster.stop().await;
}
