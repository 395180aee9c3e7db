//! A node's seat: where it hears of its store and of other nodes, and its part in what these agree upon. It keeps the seat whether it leads
//! or follows.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bbq_store::{Awaited, BackupOrder, EntryBuilder, Store, StoreEvent};
use bbq_types::{LogId, Timestamp};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};

use super::status::{self, ClusterStatus};
use super::voters::{self, PeerDiskSpace, best_transferee, promotable_learners};
use crate::raft::replica::Replica;
use crate::raft::{
    ClusterConfig, ConfChange, FEATURE_VERSION, ProposeError, RaftError, RaftMessage, RaftNode, RaftOptions,
    SyncState,
};

/// How often a member is told that time passes. A leader lets others hear of it each time.
const TICK: Duration = Duration::from_millis(100);

/// Takes letters to other nodes. It must not wait: what it has no room for is lost, and members can live with that.
pub trait Transport: Send + Sync {
    /// Sends a letter.
    fn send(&self, letter: RaftMessage);
}

/// Where letters go, and come from.
pub struct Mailbox {
    /// To others.
    pub transport: Arc<dyn Transport>,
    /// From others.
    pub inbound: mpsc::Receiver<RaftMessage>,
}

/// A command to a node, whether it leads or not.
pub enum NodeCommand {
    /// Begins a cluster, of this node alone.
    Bootstrap(RaftOptions, oneshot::Sender<Result<(), String>>),
    /// Changes what the members agree upon besides the queues.
    ProposeConfChange(ConfChange, oneshot::Sender<Result<(), ProposeError>>),
    /// Lets another member lead: this one, or the best.
    TransferLeader(Option<u64>),
    /// Makes a copy of the latest checkpoint for another node, if this one leads. It need not serve callers yet: a cluster may agree on
    /// nothing before that other node has its copy.
    Snapshot(BackupOrder),
    /// Tells how the members are.
    Status(oneshot::Sender<ClusterStatus>),
    /// Takes a last checkpoint and ends.
    Stop,
}

/// An event that a node receives.
pub(crate) enum DriverEvent {
    Store(Option<StoreEvent>),
    Message(RaftMessage),
    Tick,
    Command(NodeCommand),
}

pub(crate) struct RaftDriver {
    events: mpsc::UnboundedReceiver<StoreEvent>,
    orders: mpsc::UnboundedReceiver<NodeCommand>,
    mail: Option<Mailbox>,
    member: Option<RaftNode>,
    ticks: Interval,
    /// Changes that are not agreed upon yet.
    changes: Vec<(LogId, oneshot::Sender<Result<(), ProposeError>>)>,
    shown: Watchers,
    /// How late it was at some moment, by the clock of whoever led.
    time: Option<(Timestamp, Instant)>,
    is_stopping: bool,
}

/// The part of a node's cluster state that the rest of the server sees.
pub(crate) struct Watchers {
    pub(crate) config: watch::Sender<ClusterConfig>,
    pub(crate) sync_state: watch::Sender<SyncState>,
}

impl Default for Watchers {
    fn default() -> Self {
        Self { config: watch::Sender::default(), sync_state: watch::Sender::new(SyncState::CaughtUp) }
    }
}

impl RaftDriver {
    /// The seat of a node that is alone and stays so.
    pub(crate) fn standalone(events: mpsc::UnboundedReceiver<StoreEvent>) -> Self {
        Self::new(events, mpsc::unbounded_channel().1, None, Watchers::default())
    }

    pub(crate) fn new(
        events: mpsc::UnboundedReceiver<StoreEvent>,
        orders: mpsc::UnboundedReceiver<NodeCommand>,
        mail: Option<Mailbox>,
        shown: Watchers,
    ) -> Self {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let changes = Vec::new();
        Self { events, orders, mail, member: None, ticks, changes, shown, time: None, is_stopping: false }
    }

    /// From now on, this node is a member.
    pub(crate) fn join(&mut self, member: RaftNode) {
        self.shown.config.send_replace(member.config().clone());
        self.member = Some(member);
    }

    /// Waits for the next event. Cancel safe.
    pub(crate) async fn next(&mut self) -> DriverEvent {
        let Self { events, orders, mail, member, ticks, .. } = self;
        let is_member = member.is_some();
        let letter = async {
            match mail {
                Some(mail) if is_member => mail.inbound.recv().await,
                Some(_) | None => pending().await,
            }
        };
        tokio::select! {
            biased;
            event = events.recv() => DriverEvent::Store(event),
            Some(order) = orders.recv() => DriverEvent::Command(order),
            _ = ticks.tick(), if is_member => DriverEvent::Tick,
            Some(letter) = letter => DriverEvent::Message(letter),
            else => pending().await,
        }
    }

    /// The next store event, if one is waiting.
    pub(crate) fn try_store_event(&mut self) -> Option<StoreEvent> {
        self.events.try_recv().ok()
    }

    pub(crate) fn has_store_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Whether this node was told to end.
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// This node leads, and it is so late.
    pub(crate) fn set_leader_time(&mut self, now: Timestamp) {
        if self.member.is_some() {
            self.time = Some((now, Instant::now()));
        }
    }

    /// How late it is, if anybody has led since the start.
    pub(crate) fn leader_time(&self) -> Option<Timestamp> {
        self.time.map(|(told, at)| told.after(at.elapsed().into()))
    }

    /// Takes in what others say.
    pub(crate) fn on_message(&mut self, letter: RaftMessage) {
        let mut next = Some(letter);
        while let Some(letter) = next {
            // It may have been on its way for long, so it is no earlier than was told before.
            if let Some(now) =
                letter.leader_time().max(self.leader_time()).filter(|_| letter.leader_time().is_some())
            {
                self.time = Some((now, Instant::now()));
            }
            if let Some(member) = &mut self.member {
                member.step(letter);
            }
            next = self.mail.as_mut().and_then(|mail| mail.inbound.try_recv().ok());
        }
    }

    pub(crate) fn on_tick(&mut self, store: &Store) {
        let Some(member) = &mut self.member else { return };
        member.tick();
        member.report_disk(store.disk_room(), store.disk_free_bytes());
        status::record_metrics(member);
        if member.leader_term().is_none() {
            return;
        }
        let charter = member.config();
        let change = if charter.is_joint() { Some(Vec::new()) } else { promotable_learners(member) };
        // If it can't be now, the next tick tries again.
        if let Some(change) = change {
            _ = member.propose(&ConfChange::Members(change));
        }
        if let Some(level) = member.next_feature_version() {
            _ = member.propose(&ConfChange::FeatureVersion(level));
        }
        if member.is_disk_low(member.id())
            && let Some(to) = best_transferee(member).filter(|to| !member.is_disk_low(*to))
        {
            tracing::warn!(node = to, "this node's disk is nearly full; one with more room takes over");
            member.transfer_leader(to);
        }
    }

    /// The newest entries that all nodes can carry out.
    pub(crate) fn feature_version(&self) -> u32 {
        self.member.as_ref().map_or(FEATURE_VERSION, |member| member.config().feature_version)
    }

    /// Whether the other nodes have room for more messages.
    pub(crate) fn peer_disk_space(&self) -> PeerDiskSpace {
        self.member.as_ref().map_or(PeerDiskSpace::NoAlternative, voters::peer_disk_space)
    }

    pub(crate) fn on_command(&mut self, replica: &mut Replica, order: NodeCommand) {
        match (order, &mut self.member) {
            (NodeCommand::Stop, _) => self.is_stopping = true,
            (NodeCommand::Bootstrap(part, reply), None) => {
                let durable = replica.journal.durable();
                let founded = RaftNode::new(part, replica, durable);
                let result = founded.map(|member| self.join(member)).map_err(|error| error.to_string());
                // The caller may be gone; the cluster stands.
                _ = reply.send(result);
            }
            (NodeCommand::Bootstrap(_, reply), Some(_)) => {
                _ = reply.send(Err("this node is in a cluster already".into()));
            }
            (NodeCommand::ProposeConfChange(change, reply), Some(member)) => match member.propose(&change) {
                Ok(id) => self.changes.push((id, reply)),
                Err(refused) => _ = reply.send(Err(refused)),
            },
            (NodeCommand::ProposeConfChange(_, reply), None) => _ = reply.send(Err(ProposeError::NotLeader)),
            (NodeCommand::TransferLeader(to), Some(member)) => {
                if let Some(to) = to.or_else(|| best_transferee(member)) {
                    member.transfer_leader(to);
                }
            }
            (NodeCommand::TransferLeader(_), None) => {}
            // Otherwise whoever asked is told by the end of the way back.
            (NodeCommand::Snapshot(order), member) => {
                if member.as_ref().is_some_and(|member| member.leader_term().is_some()) {
                    replica.store.copy_checkpoint(order);
                }
            }
            (NodeCommand::Status(reply), member) => {
                _ = reply.send(status::cluster_status(replica, member.as_ref()))
            }
        }
    }

    /// Does what follows from all that was heard, and sends what others have to know.
    pub(crate) fn advance(&mut self, replica: &mut Replica) -> Result<(), RaftError> {
        let Some(member) = &mut self.member else { return Ok(()) };
        member.advance(replica)?;
        if let Some(mail) = &self.mail {
            let now = self.time.filter(|_| member.leader_term().is_some()).map(|(now, _)| now);
            member
                .take_messages()
                .into_iter()
                .for_each(|letter| mail.transport.send(letter.with_leader_time(now)));
        }
        let charter = member.config();
        let standing = member.sync_state();
        self.shown.sync_state.send_if_modified(|known| std::mem::replace(known, standing) != standing);
        self.shown.config.send_if_modified(|known| {
            // Its entry tells; the tokens in it may be large, and this runs after every entry.
            let changed = known.index != charter.index;
            if changed {
                known.clone_from(charter);
            }
            changed
        });
        let decided = |(id, reply): &mut (LogId, oneshot::Sender<_>)| {
            let is_lost = member.log_id(id.index) != Some(*id);
            (is_lost || id.index <= charter.index || reply.is_closed()).then_some(is_lost)
        };
        self.changes.retain_mut(|change| match decided(change) {
            None => true,
            Some(is_lost) => {
                let (_, reply) = std::mem::replace(change, (LogId::default(), oneshot::channel().0));
                _ = reply.send(if is_lost { Err(ProposeError::NotLeader) } else { Ok(()) });
                false
            }
        });
        Ok(())
    }

    /// The place of the next entry, if this node may fill it now.
    pub(crate) fn next_log_id(&self, replica: &Replica) -> Option<LogId> {
        match &self.member {
            Some(member) => member.next_log_id(replica),
            None => Some(replica.last().next()),
        }
    }

    /// The election that this node won; the first, if there never was one.
    pub(crate) fn leader_term(&self) -> Option<u64> {
        self.member.as_ref().map_or(Some(0), RaftNode::leader_term)
    }

    pub(crate) fn leader(&self) -> Option<u64> {
        self.member.as_ref().and_then(RaftNode::leader)
    }

    pub(crate) fn is_standalone(&self) -> bool {
        self.member.is_none()
    }

    /// Appends an entry whose commands were carried out, at its place.
    pub(crate) fn append(
        &mut self,
        replica: &mut Replica,
        id: LogId,
        entry: EntryBuilder,
        awaited: Awaited,
    ) -> Result<(), RaftError> {
        match &mut self.member {
            Some(member) => member.append(replica, id, entry, Awaited::Durable)?,
            None => replica.append(id, entry, awaited).map_err(RaftError::Append)?,
        }
        self.advance(replica)
    }

    /// The last entry of which may leave what follows from it.
    pub(crate) fn commit_index(&self, replica: &Replica) -> u64 {
        self.member.as_ref().map_or_else(|| replica.journal.committed(), RaftNode::commit_index)
    }

    /// Asks others whether this node still leads: see [`RaftNode::ask`]. Zero if there are none.
    pub(crate) fn read_index(&mut self) -> u64 {
        self.member.as_mut().map_or(0, RaftNode::read_index)
    }

    /// The last question that was answered with yes.
    pub(crate) fn confirmed_read(&self) -> u64 {
        self.member.as_ref().map_or(0, RaftNode::confirmed_read)
    }
}
