//! A Raft cluster on a network that drops, delays, reorders and partitions, with nodes that crash and lose
//! unsynced data, with clocks that run up to six times too slow, and with disks that are nearly full or are damaged
//! while their node is down. These faults overlap freely.
//!
//! Checks the safety properties of the Raft paper (figure 3): one leader per term, and one committed entry
//! per index. Also checks that acknowledged entries survive, reads are not stale, and all nodes converge.
//! Before the end, faults stay in place on a minority, and the others must serve within [`PROGRESS_TICKS`].
//!
//! Every node keeps its whole log, so a repaired node starts from an empty disk instead of a snapshot.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;

use bbq_raft::replica::Replica;
use bbq_raft::{ClusterConfig, ConfChange, DiskHealth, RaftError, RaftMessage, RaftNode, RaftOptions};
use bbq_store::{DiskSpace, NotifyOn, Opened, StoreEvent, StoreOptions};
use bbq_types::LogId;
use rand::rngs::SmallRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use tokio::sync::mpsc::UnboundedReceiver;

use super::disk::{Bug, Crash, CrashPoint, Damage, Image, SimDisk};
use super::entries::Entries;
use super::incarnation::host;
use super::replicas::options;
use super::scheduler::{Drive, Scheduler};

/// The length of [`Phase::Faulty`].
const FAULTY_TURNS: u64 = 6_000;
/// Ten seconds, on the slowest clock of the majority.
const PROGRESS_TICKS: u64 = 100;
/// The least time between two ticks in [`Phase::Minority`]. A slow message takes up to two ticks then.
const TURNS_PER_TICK: u64 = 30;
/// The turns that the nodes have to converge in [`Phase::Healed`].
const HEALED_TURNS: u64 = 20_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Phase {
    /// Faults begin and end at random.
    #[default]
    Faulty,
    /// Only the nodes in `impaired` have faults. The phase ends when an entry after `last_index` is acknowledged.
    Minority { impaired: BTreeSet<u64>, last_index: u64 },
    /// All nodes are up and all messages arrive, since this turn.
    Healed(u64),
}

/// Deliberate bugs, to show that the checks catch them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftBugs {
    pub bug: Option<Bug>,
    /// Clients are acknowledged when an entry is appended, before it is committed.
    pub early_acks: bool,
    /// Leaders serve reads without confirming their leadership.
    pub skip_read_index: bool,
    pub repair: Option<RepairBug>,
    /// In [`Phase::Minority`], one nearly full disk makes all nodes stall.
    pub full_disk_stalls_all: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairBug {
    /// A node votes although its journal ends before its durable mark.
    TrustsTail,
    /// A node with damaged data starts again as a voter with an empty disk.
    SkipsReset,
}

/// How far a node with a damaged disk has got.
#[derive(Clone, Debug)]
enum Repair {
    /// The node has not noticed the damage, or expects to catch up from the log.
    Unnoticed,
    /// The node waits for a leader to commit its [`ConfChange::Reset`].
    Requested,
    /// The entry is committed. The node may start with an empty disk and this configuration.
    Granted(Box<ClusterConfig>),
}

/// Counts of what happened in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    pub acknowledged: u64,
    pub read: u64,
    pub elections: u64,
    pub crashes: u64,
    pub rebuilt: u64,
    pub damaged: u64,
    pub repaired: u64,
    pub paged_in: u64,
    /// For each tick of a leader, the followers whose state it had compared with its own.
    pub compared: u64,
    /// The runs in which a majority served beside lasting faults.
    pub served_by_majority: u64,
    pub trace: u64,
}

/// The checker's global view, to which every node reports.
#[derive(Default)]
struct Model {
    entries: Entries,
    /// The committed log.
    committed: Vec<LogId>,
    /// The entries that were acknowledged to clients.
    acknowledged: Vec<LogId>,
    /// The number of reads served.
    read: u64,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    outbox: Vec<RaftMessage>,
    inboxes: Vec<VecDeque<RaftMessage>>,
    /// Each node's last entry, if it is committed.
    last_committed: Vec<Option<LogId>>,
    /// The index of each node's last entry.
    last_indexes: BTreeMap<u64, u64>,
    /// The nodes that were damaged and are not yet up-to-date voters again.
    repairs: BTreeMap<u64, Repair>,
    /// The index up to which each node may have acknowledged entries.
    durable_indexes: BTreeMap<u64, u64>,
    /// The nodes whose disks are nearly full.
    full_disks: BTreeSet<u64>,
    /// Each node's ticks since the phase began or a node last stopped.
    ticks: BTreeMap<u64, u64>,
    phase: Phase,
    turn: u64,
    /// Set once the nodes have converged: each then verifies all its messages.
    verify: bool,
    verified: usize,
    rebuilt: u64,
    compared: u64,
    violation: Option<String>,
}

/// Why a node has stopped.
enum Failure {
    /// The node has found its data damaged.
    Damage(String),
    Violation(String),
}

impl Failure {
    fn new(is_damage: bool, error: &impl ToString) -> Self {
        if is_damage { Self::Damage(error.to_string()) } else { Self::Violation(error.to_string()) }
    }
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self::Violation(reason)
    }
}

impl From<RaftError> for Failure {
    fn from(error: RaftError) -> Self {
        Self::new(error.is_damage(), &error)
    }
}

impl Model {
    /// Requests a repair if the node's disk was damaged. Crashes alone must never look like damage.
    fn on_failure(&mut self, node: u64, failure: Failure) -> Result<(), String> {
        match (failure, self.repairs.get_mut(&node)) {
            (Failure::Damage(_), Some(repair)) => {
                *repair = Repair::Requested;
                Ok(())
            }
            (Failure::Damage(reason) | Failure::Violation(reason), _) => {
                Err(format!("node {node}: {reason}"))
            }
        }
    }
}

/// A read that waits for its ReadIndex confirmation.
struct PendingRead {
    read_id: u64,
    /// The leader's last index when the read arrived.
    last: u64,
    /// The highest index that any node had acknowledged by then.
    acknowledged: u64,
}

struct Node {
    raft: RaftNode,
    replica: Replica,
    events: UnboundedReceiver<StoreEvent>,
    node_id: u64,
    /// Appended entries that are not acknowledged yet.
    waiting: VecDeque<LogId>,
    reads: VecDeque<PendingRead>,
    /// The [`ConfChange::Reset`] that this leader has proposed, and its node.
    reset: Option<(LogId, u64)>,
    /// Ticks per 60 steps. Differs between nodes, to simulate clock drift.
    tick_rate: usize,
    /// The first turn in which the node may tick again.
    next_tick: u64,
    /// Whether few entries are proposed while this node is the leader.
    is_idle: bool,
    /// The last entry after which the state hash was checked.
    checked: Option<LogId>,
    has_verified: bool,
    bugs: RaftBugs,
    model: Arc<Mutex<Model>>,
    disk: SimDisk,
    scheduler: Scheduler,
}

/// A running node: its tasks, its disk, and how it will crash.
struct Incarnation<'a> {
    drive: Drive<'a>,
    disk: SimDisk,
    crash: Crash,
}

/// Runs a seed with `size` nodes until they converge. Returns the first violation, if any.
pub fn run(seed: u64, size: u64, bugs: RaftBugs) -> Result<Stats, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let world = World::new(seed, size, bugs).run();
    runtime.map_err(|error| error.to_string())?.block_on(tokio::task::coop::unconstrained(world))
}

struct World {
    rng: SmallRng,
    bugs: RaftBugs,
    model: Arc<Mutex<Model>>,
    images: Vec<Option<Image>>,
    /// Messages in transit, with their arrival turn.
    in_transit: Vec<(u64, RaftMessage)>,
    /// The node whose outgoing messages are dropped, and the one whose incoming messages are; 0 for none.
    partition: (u64, u64),
    /// A node that is frozen, as if by SIGSTOP, and the turn until which.
    paused: (u64, u64),
    /// Each node's configuration for a start without a stored one.
    initial_configs: Vec<ClusterConfig>,
    crashes: u64,
    damaged: u64,
    repaired: u64,
    /// The nodes that stay down in [`Phase::Minority`].
    down: BTreeSet<u64>,
    /// The nodes that have lost power since they last ran, so that their marks may be stale.
    lost_power: BTreeSet<u64>,
    served_by_majority: u64,
}

/// The vector position of a node id or log index, which both start at 1.
fn position(node_id: u64) -> usize {
    usize::try_from(node_id - 1).unwrap()
}

fn member(id: u64) -> bbq_raft::Node {
    bbq_raft::Node { id, ..bbq_raft::Node::default() }
}

fn never() -> bool {
    false
}

impl World {
    fn new(seed: u64, size: u64, bugs: RaftBugs) -> Self {
        let nodes = usize::try_from(size).unwrap();
        let model = Model {
            inboxes: vec![VecDeque::new(); nodes],
            last_committed: vec![None; nodes],
            ..Model::default()
        };
        Self {
            rng: SmallRng::seed_from_u64(seed),
            bugs,
            model: Arc::new(Mutex::new(model)),
            images: vec![Some(Image::default()); nodes],
            in_transit: Vec::new(),
            partition: (0, 0),
            paused: (0, 0),
            initial_configs: vec![ClusterConfig::new(1, (1..=size).map(member).collect()); nodes],
            crashes: 0,
            damaged: 0,
            repaired: 0,
            down: BTreeSet::new(),
            lost_power: BTreeSet::new(),
            served_by_majority: 0,
        }
    }

    async fn run(mut self) -> Result<Stats, String> {
        let mut incarnations: Vec<Option<Incarnation>> = self.images.iter().map(|_| None).collect();
        for turn in 0.. {
            let phase = self.advance_phase(turn)?;
            if matches!(phase, Phase::Healed(since) if turn >= since + HEALED_TURNS) {
                break;
            }
            let is_calm = phase != Phase::Faulty;
            // Keep the partition while a node is paused, so that a paused leader wakes up believing it leads.
            if !is_calm && turn >= self.paused.1 && self.rng.random_ratio(1, 150) {
                self.repartition(turn);
            }
            let node = self.rng.random_range(0..incarnations.len());
            if self.paused.0 == node as u64 + 1 && turn < self.paused.1 {
                continue;
            }
            match &mut incarnations[node] {
                _ if self.down.contains(&(node as u64 + 1)) => self.end(node, incarnations[node].take()),
                None if is_calm || self.rng.random_ratio(1, 30) => {
                    incarnations[node] = self.start(node, is_calm)?;
                }
                None => {}
                Some(incarnation) => {
                    poll_fn(|cx| {
                        _ = Pin::new(&mut incarnation.drive).poll(cx);
                        Poll::Ready(())
                    })
                    .await;
                    let needs_repair =
                        matches!(self.repair(node), Some(Repair::Requested | Repair::Granted(_)));
                    if incarnation.disk.has_crashed() || needs_repair {
                        self.end(node, incarnations[node].take());
                    } else if !is_calm && self.rng.random_ratio(1, 1_500) {
                        // After a power cut, the mark may be too old to reveal entries that leave no trace.
                        let kinds = match incarnation.crash {
                            Crash::PowerCut => &[Damage::FlipInTail, Damage::Flip, Damage::Wipe][..],
                            Crash::Kill => &[Damage::Flip, Damage::ZeroTail, Damage::Cut, Damage::Remove],
                        };
                        self.end(node, incarnations[node].take());
                        if self.rng.random_bool(0.6) {
                            self.damage(node, kinds);
                        }
                    } else if let Some(leader) =
                        self.leader().filter(|_| !is_calm && self.lags(self.partition.1))
                        && ![leader, self.partition.1].contains(&(node as u64 + 1))
                        && self.rng.random_ratio(1, 100)
                    {
                        self.kill_with_leader(node, leader, turn, &mut incarnations);
                    }
                }
            }
            tokio::task::yield_now().await;
            self.deliver(turn, is_calm);
            if self.has_converged()? {
                return Ok(self.stats(&incarnations));
            }
        }
        let model = self.model.lock().unwrap();
        Err(format!(
            "the nodes did not converge: {:?}, with {} committed entries; repairs {:?}",
            model.last_committed,
            model.committed.len(),
            model.repairs
        ))
    }

    /// Moves on to the next phase if this one is over, and returns the current one.
    fn advance_phase(&mut self, turn: u64) -> Result<Phase, String> {
        let model = Arc::clone(&self.model);
        let mut model = model.lock().unwrap();
        model.turn = turn;
        let size = self.images.len() as u64;
        let unsound: BTreeSet<u64> = model.repairs.keys().copied().collect();
        match model.phase.clone() {
            Phase::Faulty if turn == FAULTY_TURNS => self.impair_minority(&mut model, unsound),
            Phase::Minority { impaired, last_index } => {
                let sound = || (1..=size).filter(|node| !impaired.contains(node));
                let has_served = model.acknowledged.last().is_some_and(|id| id.index > last_index);
                self.served_by_majority += u64::from(has_served);
                if has_served {
                    self.partition = (0, 0);
                    self.down.clear();
                    model.full_disks.clear();
                    model.phase = Phase::Healed(turn);
                } else if sound().all(|node| model.ticks.get(&node) > Some(&PROGRESS_TICKS)) {
                    return Err(format!(
                        "the majority does not serve; down {:?}, partition {:?}, full {:?}, unsound {unsound:?}",
                        self.down, self.partition, model.full_disks
                    ));
                }
            }
            Phase::Faulty | Phase::Healed(_) => {}
        }
        Ok(model.phase.clone())
    }

    /// Replaces all faults by two that last. They hit the largest minority that includes the `unsound` nodes.
    fn impair_minority(&mut self, model: &mut Model, unsound: BTreeSet<u64>) {
        let size = self.images.len();
        let mut impaired = unsound;
        let leader = model.leaders.last_key_value().map(|(_, leader)| *leader);
        let mut next = leader.filter(|_| self.rng.random());
        while impaired.len() < size / 2 {
            impaired.insert(next.take().unwrap_or_else(|| self.rng.random_range(1..=size as u64)));
        }
        self.partition = (0, 0);
        self.paused = (0, 0);
        model.full_disks.clear();
        for &node in impaired.iter().cycle().take(2) {
            match self.rng.random_range(0..6) {
                0 => self.partition.0 = node,
                1 => self.partition.1 = node,
                2 => self.partition = (node, node),
                3 => _ = self.down.insert(node),
                _ => _ = model.full_disks.insert(node),
            }
        }
        model.ticks.clear();
        let last_index = model.last_indexes.values().copied().max().unwrap_or(0);
        model.phase = Phase::Minority { impaired, last_index };
    }

    fn stats(&self, incarnations: &[Option<Incarnation>]) -> Stats {
        let model = self.model.lock().unwrap();
        let traces = incarnations.iter().flatten().map(|incarnation| incarnation.disk.progress().1);
        Stats {
            acknowledged: model.acknowledged.len() as u64,
            read: model.read,
            elections: model.leaders.len() as u64,
            crashes: self.crashes,
            rebuilt: model.rebuilt,
            compared: model.compared,
            damaged: self.damaged,
            repaired: self.repaired,
            served_by_majority: self.served_by_majority,
            paged_in: model.entries.paged_in(),
            trace: traces.fold(0, |all, trace| all.rotate_left(5) ^ trace),
        }
    }

    /// Picks a new partition, which isolates one node in one or both directions, and may pause that node. Also
    /// picks the disks that are nearly full.
    fn repartition(&mut self, turn: u64) {
        let leader = self.leader();
        let any = self.rng.random_range(0..=self.images.len()) as u64;
        let node = leader.filter(|_| self.rng.random_bool(0.5)).unwrap_or(any);
        self.partition = match self.rng.random_range(0..6) {
            0 => (node, 0),
            1 => (0, node),
            2 | 3 => (node, node),
            _ => (0, 0),
        };
        let full_disks = (1..=self.images.len() as u64).filter(|_| self.rng.random_ratio(1, 10)).collect();
        self.model.lock().unwrap().full_disks = full_disks;
        if self.rng.random_bool(0.3) {
            self.paused = (node, turn + self.rng.random_range(20..300));
        }
    }

    fn repair(&self, node: usize) -> Option<Repair> {
        self.model.lock().unwrap().repairs.get(&(node as u64 + 1)).cloned()
    }

    fn leader(&self) -> Option<u64> {
        self.model.lock().unwrap().leaders.last_key_value().map(|(_, leader)| *leader)
    }

    /// Damages the disk of `node`, which is down, unless a majority would then be damaged.
    fn damage(&mut self, node: usize, kinds: &[Damage]) {
        let mut model = self.model.lock().unwrap();
        if model.committed.len() < 10 || model.repairs.len() >= self.images.len() / 2 {
            return;
        }
        let image = self.images[node].as_mut().expect("the node is down");
        image.damage(kinds[self.rng.random_range(0..kinds.len())], &mut self.rng);
        let repair = if image.is_empty() { Repair::Requested } else { Repair::Unnoticed };
        model.repairs.insert(node as u64 + 1, repair);
        self.damaged += 1;
    }

    /// Whether the leader has committed several entries that `node`, which is cut off from it, lacks.
    fn lags(&self, node: u64) -> bool {
        let model = self.model.lock().unwrap();
        model.last_indexes.get(&node).is_some_and(|last| last + 5 < model.committed.len() as u64)
    }

    /// The worst case for a lost tail: the leader and `node` are killed while another node lags, `node` is
    /// damaged, and the leader returns last.
    fn kill_with_leader(
        &mut self,
        node: usize,
        leader: u64,
        turn: u64,
        incarnations: &mut [Option<Incarnation>],
    ) {
        for killed in [node, position(leader)] {
            let incarnation = incarnations[killed].take();
            self.end(
                killed,
                incarnation.map(|incarnation| Incarnation { crash: Crash::Kill, ..incarnation }),
            );
        }
        self.damage(
            node,
            &[Damage::ZeroTail, Damage::ZeroTail, Damage::FlipInTail, Damage::Cut, Damage::Wipe],
        );
        (self.partition, self.paused) = ((0, 0), (leader, turn + 700));
    }

    fn start(&mut self, node: usize, is_calm: bool) -> Result<Option<Incarnation<'static>>, String> {
        let id = node as u64 + 1;
        let granted = match self.repair(node) {
            Some(Repair::Requested) if self.bugs.repair == Some(RepairBug::SkipsReset) => {
                Some(self.initial_configs[node].clone())
            }
            Some(Repair::Requested) => return Ok(None),
            Some(Repair::Granted(config)) => Some(*config),
            Some(Repair::Unnoticed) | None => None,
        };
        if let Some(config) = granted {
            (self.images[node], self.initial_configs[node]) = (Some(Image::default()), config);
            self.model.lock().unwrap().repairs.insert(id, Repair::Unnoticed);
            self.model.lock().unwrap().durable_indexes.remove(&id);
            self.repaired += 1;
        }
        let crash = if self.rng.random_bool(0.6) { Crash::PowerCut } else { Crash::Kill };
        let image = self.images[node].take().expect("the node is down");
        let marked_index = image.marked_index();
        let disk = SimDisk::new(self.rng.random(), image, self.bugs.bug.filter(|_| !is_calm));
        if !is_calm && self.rng.random_bool(0.3) {
            disk.crash_after(CrashPoint::Any(self.rng.random_range(1..800)), crash);
        }
        let scheduler = Scheduler::new(self.rng.random(), 0);
        let started = Node::start(id, marked_index, self, &disk, &scheduler);
        if disk.has_crashed() {
            self.keep_image(node, disk.end(crash), crash);
            return Ok(None);
        }
        match started {
            Ok(started) => scheduler.spawn(started.run()),
            Err(failure) => {
                self.keep_image(node, disk.end(crash), crash);
                return self.model.lock().unwrap().on_failure(id, failure).map(|()| None);
            }
        }
        self.lost_power.remove(&id);
        Ok(Some(Incarnation { drive: scheduler.drive(u64::MAX, &never), disk, crash }))
    }

    fn keep_image(&mut self, node: usize, image: Image, crash: Crash) {
        self.images[node] = Some(image);
        if matches!(crash, Crash::PowerCut) {
            self.lost_power.insert(node as u64 + 1);
        }
    }

    /// Whether damage has removed synced entries after `last` from a node whose mark a power cut left stale.
    /// That is the one loss that a node need not notice.
    fn has_undetectable_loss(&self, node_id: u64, last: LogId, marked_index: Option<u64>) -> bool {
        let model = self.model.lock().unwrap();
        self.lost_power.contains(&node_id)
            && marked_index.is_none_or(|marked| marked <= last.index)
            && model.repairs.contains_key(&node_id)
            && model.durable_indexes.get(&node_id).is_some_and(|durable| last.index < *durable)
    }

    fn end(&mut self, node: usize, incarnation: Option<Incarnation>) {
        let Some(Incarnation { drive, disk, crash }) = incarnation else { return };
        drop(drive);
        self.keep_image(node, disk.end(crash), crash);
        self.crashes += 1;
        let mut model = self.model.lock().unwrap();
        model.inboxes[node].clear();
        model.ticks.clear();
        model.last_committed[node] = None;
    }

    /// Moves messages through the network, which drops, delays and reorders them.
    fn deliver(&mut self, turn: u64, is_calm: bool) {
        let mut model = self.model.lock().unwrap();
        for message in model.outbox.drain(..) {
            if is_calm || self.rng.random_ratio(49, 50) {
                let max = if self.rng.random_ratio(1, 20) { 60 } else { 3 };
                self.in_transit.push((turn + self.rng.random_range(0..max), message));
            }
        }
        let (muted, deaf) = self.partition;
        for (_, message) in self.in_transit.extract_if(.., |(arrival, _)| *arrival <= turn) {
            if message.from() != muted && message.to() != deaf {
                let inbox = position(message.to());
                model.inboxes[inbox].push_back(message);
            }
        }
    }

    /// Whether all nodes have converged and verified their messages.
    fn has_converged(&self) -> Result<bool, String> {
        let mut model = self.model.lock().unwrap();
        if let Some(violation) = model.violation.take() {
            return Err(violation);
        }
        let last = model.last_committed[0];
        if !model.verify
            && matches!(model.phase, Phase::Healed(_))
            && model.repairs.is_empty()
            && last.is_some()
            && model.last_committed.iter().all(|last_committed| *last_committed == last)
        {
            model.verify = true;
            let lost =
                model.acknowledged.iter().find(|id| model.committed.get(position(id.index)) != Some(id));
            if let Some(lost) = lost {
                return Err(format!("acknowledged entry {lost} is lost"));
            }
        }
        Ok(model.verified == model.last_committed.len())
    }
}

impl Node {
    fn start(
        node_id: u64,
        marked_index: Option<u64>,
        world: &mut World,
        disk: &SimDisk,
        scheduler: &Scheduler,
    ) -> Result<Self, Failure> {
        let accepts_lost_tail = world.bugs.repair == Some(RepairBug::TrustsTail);
        let options = StoreOptions { journal_keep_bytes: 1 << 40, accepts_lost_tail, ..options(scheduler) };
        let opened = bbq_store::open_with_env(&host(disk, scheduler), &options);
        let Opened { journal, store, snapshot, replay, mut events } =
            opened.map_err(|error| Failure::new(error.is_damage(), &error))?;
        if world.has_undetectable_loss(node_id, journal.last_id(), marked_index) {
            // Reporting it for the node keeps every check in force for the rest of the run.
            return Err(Failure::Damage("a synced entry beyond the mark is damaged".to_owned()));
        }
        let checkpoint = snapshot.applied.index;
        let (mut replica, _) = Replica::recover(journal, store, (snapshot, replay), &mut events, None)
            .map_err(|error| Failure::new(error.is_damage(), &error))?;
        if world.repair(position(node_id)).is_some() && replica.last_id().index > 0 {
            // This stands in for the scrub, which reads the segments that the checkpoint covers.
            let records = replica.journal.read(1).map_err(|error| Failure::new(true, &error))?;
            let count = records.take_while(Result::is_ok).count() as u64;
            if count < replica.last_id().index {
                return Err(Failure::Damage(format!("entry {} is unreadable", count + 1)));
            }
        }
        let options = RaftOptions {
            id: node_id,
            initial_config: world.initial_configs[position(node_id)].clone(),
            seed: world.rng.next_u64(),
            listed_peers: 0,
        };
        let raft = RaftNode::new(options, &mut replica, checkpoint)?;
        Ok(Self {
            raft,
            replica,
            events,
            node_id,
            waiting: VecDeque::new(),
            reads: VecDeque::new(),
            reset: None,
            tick_rate: if world.rng.random_bool(0.5) { 12 } else { world.rng.random_range(2..12) },
            next_tick: 0,
            is_idle: world.rng.random_bool(0.3),
            checked: None,
            has_verified: false,
            bugs: world.bugs,
            model: Arc::clone(&world.model),
            disk: disk.clone(),
            scheduler: scheduler.clone(),
        })
    }

    async fn run(mut self) {
        loop {
            let stepped = self.step();
            // If the node crashed during the step, none of its output gets out.
            if self.disk.has_crashed() {
                return;
            }
            if let Err(failure) = stepped.and_then(|()| Ok(self.report()?)) {
                let mut model = self.model.lock().unwrap();
                if let Err(violation) = model.on_failure(self.node_id, failure) {
                    model.violation = Some(violation);
                }
                return;
            }
            let mut waited = false;
            poll_fn(|cx| {
                cx.waker().wake_by_ref();
                if std::mem::replace(&mut waited, true) { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
        }
    }

    fn step(&mut self) -> Result<(), Failure> {
        let model = Arc::clone(&self.model);
        let mut model = model.lock().unwrap();
        for message in std::mem::take(&mut model.inboxes[position(self.node_id)]) {
            self.raft.step(message);
        }
        let was_ready = self.replica.is_ready();
        for _ in 0..self.scheduler.below(4) {
            let Ok(event) = self.events.try_recv() else { break };
            if let StoreEvent::Failed { error: what }
            | StoreEvent::Damaged { error: what }
            | StoreEvent::BadValue { error: what } = event
            {
                return Err(what.into());
            }
            self.replica.handle(&event).map_err(|error| error.to_string())?;
        }
        if !was_ready && self.replica.is_ready() {
            model.rebuilt += 1;
            self.checked = None;
        }
        match self.scheduler.below(60) {
            drawn if drawn < self.tick_rate && model.turn >= self.next_tick => {
                // A node's steps come in bursts. Ticks in bursts are a fault, which a sound majority doesn't have.
                if matches!(model.phase, Phase::Minority { .. }) {
                    self.next_tick = model.turn + TURNS_PER_TICK;
                }
                *model.ticks.entry(self.node_id).or_default() += 1;
                let is_full = model.full_disks.contains(&self.node_id);
                let is_stalled = self.bugs.full_disk_stalls_all
                    && model.phase != Phase::Faulty
                    && !model.full_disks.is_empty();
                let health = if is_stalled { DiskHealth::Stalled } else { DiskHealth::default() };
                let space = if is_full { DiskSpace::Low { free: 0, needed: 1 } } else { DiskSpace::Enough };
                self.raft.set_disk_status(space, 0, health);
                self.raft.tick();
                self.raft.check_consistency(&self.replica);
                if let Some(inconsistency) = self.raft.inconsistency() {
                    return Err(inconsistency.to_string().into());
                }
                let members = &self.raft.config().nodes;
                model.compared +=
                    members.iter().filter(|it| self.raft.verified_index(it.id) > 0).count() as u64;
            }
            12..30 if !matches!(model.phase, Phase::Healed(_)) && self.replica.entries_in_flight() < 6 => {
                let has_request =
                    !self.is_idle || model.phase != Phase::Faulty || self.scheduler.below(500) == 0;
                if let Some(id) = self.raft.next_log_id(&self.replica).filter(|_| has_request) {
                    let entry = model.entries.generate(&mut self.replica, id, &self.scheduler);
                    self.raft
                        .append(&mut self.replica, id, entry, NotifyOn::Durable)
                        .map_err(|error| error.to_string())?;
                    self.waiting.push_back(id);
                }
            }
            32..36 if self.raft.next_log_id(&self.replica).is_some() => {
                let read_id = if self.bugs.skip_read_index { 0 } else { self.raft.read_index() };
                let acknowledged = model.acknowledged.iter().map(|id| id.index).max().unwrap_or_default();
                self.reads.push_back(PendingRead {
                    read_id,
                    last: self.replica.last_id().index,
                    acknowledged,
                });
            }
            36..40 if self.reset.is_none() => {
                let requested = model.repairs.iter().find(|(_, repair)| matches!(repair, Repair::Requested));
                self.reset = requested.and_then(|(&node, _)| {
                    Some((self.raft.propose(&ConfChange::Reset(member(node))).ok()?, node))
                });
            }
            30 => _ = self.replica.begin_checkpoint(),
            31 if model.phase == Phase::Faulty && self.scheduler.below(20) == 0 => {
                self.raft.transfer_leader(1 + self.scheduler.below(model.inboxes.len()) as u64);
            }
            _ => {}
        }
        Ok(self.raft.advance(&mut self.replica)?)
    }

    /// Grants the repair whose entry is committed, and ends this node's own once it is an ordinary voter.
    fn report_repairs(&mut self, model: &mut Model) {
        let config = self.raft.config();
        let is_leader = self.raft.term_if_leader().is_some();
        if let Some((id, node)) = self.reset.take_if(|(id, _)| !is_leader || config.index >= id.index)
            && config.index >= id.index
            && self.raft.log_id(id.index) == Some(id)
            && let Some(repair @ Repair::Requested) = model.repairs.get_mut(&node)
        {
            *repair = Repair::Granted(Box::new(config.clone()));
        }
        if config.voters.contains(&self.node_id) && self.raft.commit_index() >= model.committed.len() as u64 {
            model.repairs.remove(&self.node_id);
        }
    }

    /// Sends the step's messages and responses, and checks them against the model.
    fn report(&mut self) -> Result<(), String> {
        let model = Arc::clone(&self.model);
        let mut model = model.lock().unwrap();
        model.outbox.extend(self.raft.take_messages());
        self.report_repairs(&mut model);
        model.durable_indexes.insert(self.node_id, self.replica.journal.durable_index());
        model.last_indexes.insert(self.node_id, self.raft.last_index());
        let committed = self.raft.commit_index();
        for index in model.committed.len() as u64 + 1..=committed {
            let id = self.raft.log_id(index).ok_or("a committed entry is missing")?;
            model.committed.push(id);
        }
        if committed > 0 && self.raft.log_id(committed) != model.committed.get(position(committed)).copied() {
            return Err(format!("two different entries were committed at index {committed}"));
        }
        let next = self.raft.next_log_id(&self.replica);
        if let Some(next) = next {
            let leader = *model.leaders.entry(next.term).or_insert(self.node_id);
            if leader != self.node_id {
                return Err(format!("term {} already has the leader {leader}", next.term));
            }
        }
        if next.is_none() {
            // No longer the leader: the outcome of pending requests is unknown.
            self.waiting.clear();
            self.reads.clear();
        }
        let confirmed = self.raft.confirmed_read_id();
        while let Some(read) =
            self.reads.pop_front_if(|read| read.read_id <= confirmed && read.last <= committed)
        {
            model.read += 1;
            if read.last < read.acknowledged {
                return Err(format!(
                    "stale read: it saw index {}, but {} was already acknowledged",
                    read.last, read.acknowledged
                ));
            }
        }
        let early = self.bugs.early_acks;
        while let Some(id) = self.waiting.pop_front_if(|id| early || id.index <= committed) {
            model.acknowledged.push(id);
        }
        if !self.raft.is_up_to_date(&self.replica) {
            return Ok(());
        }
        let last = self.replica.last_id();
        if self.checked != Some(last) {
            model.entries.check(&self.replica)?;
            self.checked = Some(last);
        }
        model.last_committed[position(self.node_id)] = (last.index == committed).then_some(last);
        if model.verify && !std::mem::replace(&mut self.has_verified, true) {
            let Model { entries, committed, .. } = &*model;
            entries.verify(&self.replica, committed)?;
            model.verified += 1;
        }
        Ok(())
    }
}
