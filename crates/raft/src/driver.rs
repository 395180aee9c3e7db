//! Connects a [`RaftNode`] to tokio: its timer, the network, the store's events and operator commands.
//!
//! The driver has no task of its own. On a leader, the broker's loop (which serves clients) owns it. On a
//! follower, the node task's loop does. The owning loop awaits [`RaftDriver::next`], handles the event, and
//! then calls [`RaftDriver::advance`].
//!
//! A standalone server has a driver without a `RaftNode`. Such a server is always the leader, and an entry is
//! committed as soon as it is durable.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bbq_store::{BackupRequest, EntryBuilder, NotifyOn, Pressure, StoreEvent};
use bbq_types::{ClusterVersion, LogId, Timestamp};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};

use super::clocks::{AgreedClock, PeerClocks, system_time_us};
use super::stall::{DiskHealth, DiskProgress, StallDetector};
use super::status::{self, ClusterStatus};
use super::upgrade::{SavedCountdown, Upgrade, UpgradeSettings};
use super::voters::{self, HandoverReason, PeerDiskSpace};
use crate::config::{ClusterConfig, ConfChange};
use crate::error::{ProposeError, RaftError};
use crate::message::RaftMessage;
use crate::node::{RaftNode, RaftOptions};
use crate::peers::SyncState;
use crate::replica::Replica;

/// The length of a Raft tick. The leader sends a heartbeat on every tick.
const TICK: Duration = Duration::from_millis(100);
/// For how many ticks a leader with a stalled disk waits for a handover, before it simply steps down.
const HANDOVER_TICKS: u32 = 75;
/// The maximum number of messages that are handled before the next call to `advance`.
const MESSAGES_PER_STEP_MAX: usize = 256;

/// Delivers Raft messages to other nodes.
pub trait Transport: Send + Sync {
    /// Sends `message` without blocking. May drop it: Raft tolerates message loss.
    fn send(&self, message: RaftMessage);
}

/// A node's outbound and inbound Raft messages.
pub struct Mailbox {
    pub transport: Arc<dyn Transport>,
    pub inbound: mpsc::Receiver<RaftMessage>,
}

/// A command that a node accepts in any role.
pub enum NodeCommand {
    /// Turns a standalone server into a cluster of one node.
    Bootstrap(RaftOptions, oneshot::Sender<Result<(), String>>),
    /// Proposes a configuration change. Replies when it is committed or has been overwritten.
    ProposeConfChange(ConfChange, oneshot::Sender<Result<(), ProposeError>>),
    /// Transfers leadership to the given node.
    TransferLeader(u64),
    /// Exports the latest checkpoint for another node. Only the leader handles this command. It does so even
    /// before it serves clients, because the cluster may be unable to commit anything until the other node
    /// has its snapshot.
    Snapshot(BackupRequest),
    /// Has the leader raise the cluster version without further delay. Replies at once, with the version to wait for
    /// or with what holds it back.
    FinalizeUpgrade(oneshot::Sender<Result<ClusterVersion, String>>),
    /// Reports the state of the cluster as this node sees it.
    Status(oneshot::Sender<ClusterStatus>),
    /// Keeps the node from becoming the leader, because its listeners are about to close. Replies whether it leads or
    /// may be about to.
    BeginDrain(oneshot::Sender<bool>),
    /// Shuts the node down.
    Stop,
}

/// An event returned by [`RaftDriver::next`].
pub enum DriverEvent {
    /// An event from the store; `None` if the store's threads have exited.
    Store(Option<StoreEvent>),
    Message(RaftMessage),
    Tick,
    /// [`RaftDriver::advance`] has work to do.
    Work,
    Command(NodeCommand),
}

pub struct RaftDriver {
    store_events: mpsc::UnboundedReceiver<StoreEvent>,
    commands: mpsc::UnboundedReceiver<NodeCommand>,
    mailbox: Option<Mailbox>,
    /// The local Raft node; `None` on a standalone server.
    node: Option<RaftNode>,
    tick_timer: Interval,
    stall_detector: StallDetector,
    /// Whether the disk had pending writes at the last `advance`. A standalone server needs ticks then.
    is_writing: bool,
    /// Whether the last `advance` left entries to apply.
    has_entries_to_apply: bool,
    /// Proposed configuration changes that are not committed yet.
    pending_proposals: Vec<(LogId, oneshot::Sender<Result<(), ProposeError>>)>,
    publishers: StatePublishers,
    /// The latest reading of the leader's clock, and when this node received that reading.
    leader_clock: Option<(Timestamp, Instant)>,
    clocks: PeerClocks,
    metrics: status::ClusterMetrics,
    upgrade: Upgrade,
    is_stopping: bool,
}

/// Publishes changes of the Raft state to the rest of the server.
pub struct StatePublishers {
    pub config: watch::Sender<ClusterConfig>,
    pub sync_state: watch::Sender<SyncState>,
    pub is_disk_stalled: watch::Sender<bool>,
    /// Why this leader should hand over. The driver cannot hold calls back, so it leaves the handover to its owner.
    pub handover_reason: watch::Sender<Option<HandoverReason>>,
    /// What the next start should get as [`UpgradeSettings::saved`].
    pub countdown: watch::Sender<Option<SavedCountdown>>,
}

impl Default for StatePublishers {
    fn default() -> Self {
        Self {
            config: watch::Sender::default(),
            sync_state: watch::Sender::new(SyncState::CaughtUp),
            is_disk_stalled: watch::Sender::default(),
            handover_reason: watch::Sender::default(),
            countdown: watch::Sender::default(),
        }
    }
}

impl RaftDriver {
    /// A driver for a server that can never join a cluster.
    pub fn standalone(store_events: mpsc::UnboundedReceiver<StoreEvent>, upgrade: UpgradeSettings) -> Self {
        Self::new(store_events, mpsc::unbounded_channel().1, None, StatePublishers::default(), upgrade)
    }

    pub fn new(
        store_events: mpsc::UnboundedReceiver<StoreEvent>,
        commands: mpsc::UnboundedReceiver<NodeCommand>,
        mailbox: Option<Mailbox>,
        publishers: StatePublishers,
        upgrade: UpgradeSettings,
    ) -> Self {
        let mut tick_timer = interval(TICK);
        tick_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        publishers.countdown.send_replace(upgrade.saved);
        let pending_proposals = Vec::new();
        Self {
            store_events,
            commands,
            mailbox,
            node: None,
            tick_timer,
            stall_detector: StallDetector::new(),
            is_writing: false,
            has_entries_to_apply: false,
            pending_proposals,
            publishers,
            leader_clock: None,
            clocks: PeerClocks::new(),
            metrics: status::ClusterMetrics::default(),
            upgrade: Upgrade::new(upgrade),
            is_stopping: false,
        }
    }

    /// Leaves standalone mode: from now on, entries go through `node`.
    pub fn enable_raft(&mut self, node: RaftNode) {
        self.publishers.config.send_replace(node.config().clone());
        self.publishers.sync_state.send_replace(node.sync_state());
        self.node = Some(node);
    }

    /// Waits for the next event. Cancel safe.
    pub async fn next(&mut self) -> DriverEvent {
        let has_entries_to_apply = self.has_entries_to_apply;
        if has_entries_to_apply {
            // Let the tasks that send this node's messages run between two portions of a long catch-up.
            tokio::task::yield_now().await;
        }
        let in_cluster = self.node.is_some();
        let needs_ticks = in_cluster
            || self.is_writing
            || self.upgrade.is_waiting()
            || self.stall_detector.stalled_ticks() > 0;
        let wake = self.node.as_ref().map(RaftNode::wake);
        let Self { store_events, commands, mailbox, tick_timer, .. } = self;
        let work = async {
            match wake {
                _ if has_entries_to_apply => {}
                Some(wake) => wake.notified().await,
                None => pending().await,
            }
        };
        let message = async {
            match mailbox {
                Some(mailbox) if in_cluster => mailbox.inbound.recv().await,
                Some(_) | None => pending().await,
            }
        };
        let event = tokio::select! {
            biased;
            event = store_events.recv() => DriverEvent::Store(event),
            Some(command) = commands.recv() => DriverEvent::Command(command),
            _ = tick_timer.tick(), if needs_ticks => DriverEvent::Tick,
            Some(message) = message => DriverEvent::Message(message),
            () = work => DriverEvent::Work,
        };
        if let DriverEvent::Store(Some(event)) = &event {
            self.observe(event);
        }
        event
    }

    fn observe(&mut self, event: &StoreEvent) {
        if let StoreEvent::Durable { took, .. } = event {
            self.stall_detector
                .record_sync(u32::try_from(took.as_millis() / TICK.as_millis()).unwrap_or(u32::MAX));
        }
    }

    /// The next store event, without waiting.
    pub fn try_store_event(&mut self) -> Option<StoreEvent> {
        let event = self.store_events.try_recv().ok()?;
        self.observe(&event);
        Some(event)
    }

    pub fn has_store_events(&self) -> bool {
        !self.store_events.is_empty()
    }

    /// Whether [`NodeCommand::Stop`] was received.
    pub fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// Records this leader's clock. Outgoing messages carry it to the followers.
    pub fn set_leader_time(&mut self, now: Timestamp) {
        if self.node.is_some() {
            self.leader_clock = Some((now, Instant::now()));
        }
    }

    /// The last leader's clock, extrapolated to now; `None` if no leader was seen since startup.
    pub fn leader_time(&self) -> Option<Timestamp> {
        self.leader_clock.map(|(time, seen_at)| time.after(seen_at.elapsed().into()))
    }

    /// The wall clock that a majority of the voters agrees on. On a standalone server it is the machine's.
    pub fn agreed_clock(&self) -> AgreedClock {
        if let Some(node) = &self.node {
            self.clocks.update(node.id(), &node.config().voters);
        }
        self.clocks.agreed()
    }

    /// Steps Raft with `message` and with the other messages that are waiting in the mailbox.
    pub fn on_message(&mut self, message: RaftMessage) {
        self.step(message);
        self.step_waiting_messages();
    }

    fn step_waiting_messages(&mut self) {
        for _ in 0..MESSAGES_PER_STEP_MAX {
            let Some(Ok(message)) = self.mailbox.as_mut().map(|mailbox| mailbox.inbound.try_recv()) else {
                return;
            };
            self.step(message);
        }
    }

    fn step(&mut self, message: RaftMessage) {
        if let Some(sent_at) = message.leader_time() {
            // The message may have been delayed, and the clock must not go backwards.
            let now = self.leader_time().map_or(sent_at, |now| now.max(sent_at));
            self.leader_clock = Some((now, Instant::now()));
        }
        if let Some(wall_ms) = message.wall_ms {
            self.clocks.record(message.from(), wall_ms);
        }
        if let Some(node) = &mut self.node {
            node.step(message);
        }
    }

    fn disk_progress(&self, replica: &Replica) -> DiskProgress {
        let Replica { journal, store, .. } = replica;
        let is_journal_writing = journal.is_truncating() || journal.durable_index() < journal.last_id().index;
        DiskProgress {
            journal: is_journal_writing.then(|| journal.durable_index()),
            raft_state: self.node.as_ref().and_then(RaftNode::state_write_progress),
            checkpoint: replica.is_checkpoint_writing().then(|| store.checkpoint_steps()),
            is_checkpoint_blocking: store.pressure() != Pressure::None,
        }
    }

    /// Checks for a stalled disk, and ticks Raft. A leader also asks for a handover if its disk is stalled or
    /// nearly full. No entry may be half applied.
    pub fn on_tick(&mut self, replica: &Replica) {
        self.upgrade.tick(TICK);
        self.stall_detector.tick(self.disk_progress(replica));
        let disk_health = self.stall_detector.health();
        let is_stalled = disk_health == DiskHealth::Stalled;
        self.publishers
            .is_disk_stalled
            .send_if_modified(|was| std::mem::replace(was, is_stalled) != is_stalled);
        if self.node.is_some() {
            // A busy node must not time out on heartbeats that have arrived.
            self.step_waiting_messages();
        }
        let Some(node) = &mut self.node else { return };
        node.set_disk_status(replica.store.disk_space(), replica.store.disk_free_bytes(), disk_health);
        node.set_size_status(replica);
        node.set_write_ticks(self.stall_detector.write_ticks());
        self.clocks.update(node.id(), &node.config().voters);
        node.tick();
        node.check_consistency(replica);
        self.metrics.record(node, &self.clocks);
        let reason = voters::handover_reason(node, replica.journal.durable_index());
        self.publishers.handover_reason.send_if_modified(|old| std::mem::replace(old, reason) != reason);
        let is_overdue = self.stall_detector.stalled_ticks() > HANDOVER_TICKS && !node.is_transferring();
        if is_overdue && node.term_if_leader().is_some() && voters::others_have_quorum(node) {
            tracing::warn!("the disk is stalled, and no node has taken over; stepping down as the leader");
            node.step_down();
        }
    }

    /// The cluster version that this leader should log now, if any.
    pub fn due_version(&self) -> Option<ClusterVersion> {
        self.upgrade.next_rise(self.node.as_ref())
    }

    pub fn peer_disk_space(&self) -> PeerDiskSpace {
        self.node.as_ref().map_or(PeerDiskSpace::NoAlternative, voters::peer_disk_space)
    }

    /// See [`voters::quorum_disk_free`]. `None` on a standalone server.
    pub fn quorum_disk_free(&self) -> Option<u64> {
        self.node.as_ref().and_then(voters::quorum_disk_free)
    }

    pub fn on_command(&mut self, replica: &mut Replica, command: NodeCommand) {
        // `self.node` is `None` on a standalone server.
        match (command, &mut self.node) {
            (NodeCommand::Stop, _) => self.is_stopping = true,
            (NodeCommand::Bootstrap(options, reply), None) => {
                // The server becomes a cluster. It was alone so far, so all its durable entries are
                // committed.
                let durable_index = replica.journal.durable_index();
                let created = RaftNode::new(options, replica, durable_index);
                let result = created.map(|node| self.enable_raft(node)).map_err(|error| error.to_string());
                // If the caller has stopped waiting, the send fails, but the cluster is still created.
                _ = reply.send(result);
            }
            (NodeCommand::Bootstrap(_, reply), Some(_)) => {
                _ = reply.send(Err("this node is already in a cluster".into()));
            }
            (NodeCommand::ProposeConfChange(change, reply), Some(node)) => match node.propose(&change) {
                // The reply waits until the fate of the entry is known.
                Ok(id) => self.pending_proposals.push((id, reply)),
                Err(error) => _ = reply.send(Err(error)),
            },
            (NodeCommand::ProposeConfChange(_, reply), None) => _ = reply.send(Err(ProposeError::NotLeader)),
            (NodeCommand::TransferLeader(to), Some(node)) => node.transfer_leader(to),
            (NodeCommand::TransferLeader(_), None) => {}
            (NodeCommand::BeginDrain(reply), node) => {
                _ = reply.send(node.as_mut().is_none_or(RaftNode::begin_drain));
            }
            // A follower drops the request. That closes the reply channel, so the requester sees a failure.
            (NodeCommand::Snapshot(request), node) => {
                if let Some(node) = node
                    && node.term_if_leader().is_some()
                {
                    node.on_snapshot_sent();
                    replica.store.back_up_last_checkpoint(request);
                }
            }
            (NodeCommand::FinalizeUpgrade(reply), node) => {
                self.upgrade.update(replica, node.as_mut());
                _ = reply.send(self.upgrade.finalize(replica, node.as_ref()));
            }
            (NodeCommand::Status(reply), node) => {
                _ = reply.send(status::cluster_status(
                    replica,
                    node.as_ref(),
                    &self.clocks,
                    self.stall_detector.health(),
                    self.upgrade.status(replica, node.as_ref()),
                ));
            }
        }
    }

    /// Processes pending Raft work, sends the resulting messages, and replies to finished proposals.
    pub fn advance(&mut self, replica: &mut Replica) -> Result<(), RaftError> {
        self.upgrade.update(replica, self.node.as_mut());
        let countdown = self.upgrade.to_save(replica.engine.record().epoch);
        self.publishers.countdown.send_if_modified(|old| std::mem::replace(old, countdown) != countdown);
        let Some(node) = &mut self.node else {
            let Replica { journal, store, .. } = replica;
            self.is_writing = journal.durable_index() < journal.last_id().index || store.checkpoint_running();
            return Ok(());
        };
        node.advance(replica)?;
        self.has_entries_to_apply = node.has_entries_to_apply(replica);
        if let Some(mailbox) = &self.mailbox {
            let now =
                if node.term_if_leader().is_some() { self.leader_clock.map(|(now, _)| now) } else { None };
            for mut message in node.take_messages() {
                // An append can wait behind others for seconds, which would make the clock look slow.
                message.wall_ms = (!message.is_append()).then(|| system_time_us() / 1000);
                mailbox.transport.send(message.with_leader_time(now));
            }
        }
        let config = node.config();
        let sync_state = node.sync_state();
        self.publishers
            .sync_state
            .send_if_modified(|current| std::mem::replace(current, sync_state) != sync_state);
        self.publishers.config.send_if_modified(|current| {
            // Compare only the index: this runs after every entry.
            let changed = current.index != config.index;
            if changed {
                current.clone_from(config);
            }
            changed
        });
        let is_overwritten = |id: LogId| node.log_id(id.index) != Some(id);
        let finished = self.pending_proposals.extract_if(.., |(id, reply)| {
            is_overwritten(*id) || id.index <= config.index || reply.is_closed()
        });
        for (id, reply) in finished {
            _ = reply.send(if is_overwritten(id) { Err(ProposeError::NotLeader) } else { Ok(()) });
        }
        Ok(())
    }

    /// The id of the next entry, if this node may append one now. See [`RaftNode::next_log_id`].
    pub fn next_log_id(&self, replica: &Replica) -> Option<LogId> {
        match &self.node {
            Some(node) => node.next_log_id(replica),
            None => Some(replica.last_id().next()),
        }
    }

    /// The current term if this node is the leader. Always `Some(0)` on a standalone server.
    pub fn term_if_leader(&self) -> Option<u64> {
        self.node.as_ref().map_or(Some(0), RaftNode::term_if_leader)
    }

    pub fn leader(&self) -> Option<u64> {
        self.node.as_ref().and_then(RaftNode::leader)
    }

    pub fn is_standalone(&self) -> bool {
        self.node.is_none()
    }

    /// 0 on a standalone server.
    pub fn cluster_id(&self) -> u64 {
        self.node.as_ref().map_or(0, |node| node.config().cluster_id)
    }

    /// Whether another node votes, and so has the data that this node would need for a repair.
    pub fn has_other_voters(&self) -> bool {
        self.node.as_ref().is_some_and(|node| node.config().voters.iter().any(|&voter| voter != node.id()))
    }

    /// Appends an entry whose commands are already applied. `id` comes from [`Self::next_log_id`].
    pub fn append(
        &mut self,
        replica: &mut Replica,
        id: LogId,
        entry: EntryBuilder,
        notify_on: NotifyOn,
    ) -> Result<(), RaftError> {
        match &mut self.node {
            Some(node) => node.append(replica, id, entry, NotifyOn::Durable)?,
            None => replica.append(id, entry.into_payload(), notify_on).map_err(RaftError::Append)?,
        }
        self.advance(replica)
    }

    /// The commit index.
    pub fn commit_index(&self, replica: &Replica) -> u64 {
        self.node.as_ref().map_or_else(|| replica.journal.commit_index(), RaftNode::commit_index)
    }

    /// Asks a quorum to confirm leadership; see [`RaftNode::read_index`]. Returns 0 on a standalone server,
    /// which needs no confirmation.
    pub fn read_index(&mut self) -> u64 {
        self.node.as_mut().map_or(0, RaftNode::read_index)
    }

    /// The highest read id that a quorum has confirmed; 0 on a standalone server.
    pub fn confirmed_read_id(&self) -> u64 {
        self.node.as_ref().map_or(0, RaftNode::confirmed_read_id)
    }
}
