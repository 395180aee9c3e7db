//! A node's seat: where it hears of its store and of other nodes, and its part in what these agree upon. It keeps the seat whether it leads
//! or follows.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bbq_store::{Awaited, BackupOrder, EntryBuilder, Store, StoreEvent};
use bbq_types::{LogId, Timestamp};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};

use super::look::{self, ClusterView};
use super::voters::{self, best, ready_learners};
use crate::leader::calls::error::Stopped;
use crate::leader::core::ClusterRoom;
use crate::raft::replica::Replica;
use crate::raft::{
    ChangeRefused, Charter, CharterChange, ConsensusError, LEVEL, Letter, Member, Participant, Standing,
};

/// How often a member is told that time passes. A leader lets others hear of it each time.
const TICK: Duration = Duration::from_millis(100);

/// Takes letters to other nodes. It must not wait: what it has no room for is lost, and members can live with that.
pub trait Post: Send + Sync {
    /// Sends a letter.
    fn send(&self, letter: Letter);
}

/// Where letters go, and come from.
pub struct Mail {
    /// To others.
    pub post: Arc<dyn Post>,
    /// From others.
    pub letters: mpsc::Receiver<Letter>,
}

/// A command to a node, whether it leads or not.
pub enum NodeOrder {
    /// Begins a cluster, of this node alone.
    Found(Participant, oneshot::Sender<Result<(), String>>),
    /// Changes what the members agree upon besides the queues.
    Change(CharterChange, oneshot::Sender<Result<(), ChangeRefused>>),
    /// Lets another member lead: this one, or the best.
    HandOver(Option<u64>),
    /// Makes a copy of the latest checkpoint for another node, if this one leads. It need not serve callers yet: a cluster may agree on
    /// nothing before that other node has its copy.
    Copy(BackupOrder),
    /// Tells how the members are.
    Look(oneshot::Sender<ClusterView>),
    /// Takes a last checkpoint and ends.
    Stop,
}

/// An event that a node receives.
pub(super) enum Heard {
    Store(Option<StoreEvent>),
    Letter(Letter),
    Tick,
    Order(NodeOrder),
}

pub(super) struct Seat {
    events: mpsc::UnboundedReceiver<StoreEvent>,
    orders: mpsc::UnboundedReceiver<NodeOrder>,
    mail: Option<Mail>,
    member: Option<Member>,
    ticks: Interval,
    /// Changes that are not agreed upon yet.
    changes: Vec<(LogId, oneshot::Sender<Result<(), ChangeRefused>>)>,
    shown: MemberView,
    /// How late it was at some moment, by the clock of whoever led.
    time: Option<(Timestamp, Instant)>,
    is_stopping: bool,
}

/// The part of a node's cluster state that the rest of the server sees.
pub(super) struct MemberView {
    pub(super) charter: watch::Sender<Charter>,
    pub(super) standing: watch::Sender<Standing>,
}

impl Default for MemberView {
    fn default() -> Self {
        Self { charter: watch::Sender::default(), standing: watch::Sender::new(Standing::Level) }
    }
}

impl From<ConsensusError> for Stopped {
    fn from(error: ConsensusError) -> Self {
        let why = error.to_string().into();
        match error {
            ConsensusError::Disk(_) | ConsensusError::Unreadable(_) | ConsensusError::Recovery(_) => {
                Self::Store(why)
            }
            ConsensusError::Forgot { .. } => Self::Forgot(why),
            ConsensusError::Entry { .. }
            | ConsensusError::Outdated { .. }
            | ConsensusError::Contradicted { .. }
            | ConsensusError::Library(_) => Self::Cluster(why),
        }
    }
}

impl Seat {
    /// The seat of a node that is alone and stays so.
    pub(super) fn alone(events: mpsc::UnboundedReceiver<StoreEvent>) -> Self {
        Self::new(events, mpsc::unbounded_channel().1, None, MemberView::default())
    }

    pub(super) fn new(
        events: mpsc::UnboundedReceiver<StoreEvent>,
        orders: mpsc::UnboundedReceiver<NodeOrder>,
        mail: Option<Mail>,
        shown: MemberView,
    ) -> Self {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let changes = Vec::new();
        Self { events, orders, mail, member: None, ticks, changes, shown, time: None, is_stopping: false }
    }

    /// From now on, this node is a member.
    pub(super) fn join(&mut self, member: Member) {
        self.shown.charter.send_replace(member.charter().clone());
        self.member = Some(member);
    }

    /// Waits for the next event. Cancel safe.
    pub(super) async fn next(&mut self) -> Heard {
        let Self { events, orders, mail, member, ticks, .. } = self;
        let is_member = member.is_some();
        let letter = async {
            match mail {
                Some(mail) if is_member => mail.letters.recv().await,
                Some(_) | None => pending().await,
            }
        };
        tokio::select! {
            biased;
            event = events.recv() => Heard::Store(event),
            Some(order) = orders.recv() => Heard::Order(order),
            _ = ticks.tick(), if is_member => Heard::Tick,
            Some(letter) = letter => Heard::Letter(letter),
            else => pending().await,
        }
    }

    /// The next store event, if one is waiting.
    pub(super) fn next_event(&mut self) -> Option<StoreEvent> {
        self.events.try_recv().ok()
    }

    pub(super) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Whether this node was told to end.
    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// This node leads, and it is so late.
    pub(super) fn tell_time(&mut self, now: Timestamp) {
        if self.member.is_some() {
            self.time = Some((now, Instant::now()));
        }
    }

    /// How late it is, if anybody has led since the start.
    pub(super) fn told_time(&self) -> Option<Timestamp> {
        self.time.map(|(told, at)| told.after(at.elapsed().into()))
    }

    /// Takes in what others say.
    pub(super) fn on_letter(&mut self, letter: Letter) {
        let mut next = Some(letter);
        while let Some(letter) = next {
            // It may have been on its way for long, so it is no earlier than was told before.
            if let Some(now) = letter.time().max(self.told_time()).filter(|_| letter.time().is_some()) {
                self.time = Some((now, Instant::now()));
            }
            if let Some(member) = &mut self.member {
                member.read(letter);
            }
            next = self.mail.as_mut().and_then(|mail| mail.letters.try_recv().ok());
        }
    }

    pub(super) fn on_tick(&mut self, store: &Store) {
        let Some(member) = &mut self.member else { return };
        member.tick();
        member.report_disk(store.disk_room(), store.disk_free_bytes());
        look::show(member);
        if member.leads().is_none() {
            return;
        }
        let charter = member.charter();
        let change = if charter.is_changing() { Some(Vec::new()) } else { ready_learners(member) };
        // If it can't be now, the next tick tries again.
        if let Some(change) = change {
            _ = member.propose(&CharterChange::Members(change));
        }
        if let Some(level) = member.next_level() {
            _ = member.propose(&CharterChange::Level(level));
        }
        if member.is_full(member.node())
            && let Some(to) = best(member).filter(|to| !member.is_full(*to))
        {
            tracing::warn!(node = to, "this node's disk is nearly full; one with more room takes over");
            member.hand_over(to);
        }
    }

    /// The newest entries that all nodes can carry out.
    pub(super) fn level(&self) -> u32 {
        self.member.as_ref().map_or(LEVEL, |member| member.charter().level)
    }

    /// Whether the other nodes have room for more messages.
    pub(super) fn others_room(&self) -> ClusterRoom {
        self.member.as_ref().map_or(ClusterRoom::Alone, voters::others_room)
    }

    pub(super) fn on_order(&mut self, replica: &mut Replica, order: NodeOrder) {
        match (order, &mut self.member) {
            (NodeOrder::Stop, _) => self.is_stopping = true,
            (NodeOrder::Found(part, reply), None) => {
                let durable = replica.journal.durable();
                let founded = Member::new(part, replica, durable);
                let result = founded.map(|member| self.join(member)).map_err(|error| error.to_string());
                // The caller may be gone; the cluster stands.
                _ = reply.send(result);
            }
            (NodeOrder::Found(_, reply), Some(_)) => {
                _ = reply.send(Err("this node is in a cluster already".into()));
            }
            (NodeOrder::Change(change, reply), Some(member)) => match member.propose(&change) {
                Ok(id) => self.changes.push((id, reply)),
                Err(refused) => _ = reply.send(Err(refused)),
            },
            (NodeOrder::Change(_, reply), None) => _ = reply.send(Err(ChangeRefused::NotLeading)),
            (NodeOrder::HandOver(to), Some(member)) => {
                if let Some(to) = to.or_else(|| best(member)) {
                    member.hand_over(to);
                }
            }
            (NodeOrder::HandOver(_), None) => {}
            // Otherwise whoever asked is told by the end of the way back.
            (NodeOrder::Copy(order), member) => {
                if member.as_ref().is_some_and(|member| member.leads().is_some()) {
                    replica.store.copy_checkpoint(order);
                }
            }
            (NodeOrder::Look(reply), member) => _ = reply.send(look::look(replica, member.as_ref())),
        }
    }

    /// Does what follows from all that was heard, and sends what others have to know.
    pub(super) fn go_on(&mut self, replica: &mut Replica) -> Result<(), Stopped> {
        let Some(member) = &mut self.member else { return Ok(()) };
        member.go_on(replica)?;
        if let Some(mail) = &self.mail {
            let now = self.time.filter(|_| member.leads().is_some()).map(|(now, _)| now);
            member.letters().into_iter().for_each(|letter| mail.post.send(letter.at(now)));
        }
        let charter = member.charter();
        let standing = member.standing();
        self.shown.standing.send_if_modified(|known| std::mem::replace(known, standing) != standing);
        self.shown.charter.send_if_modified(|known| {
            // Its entry tells; the tokens in it may be large, and this runs after every entry.
            let changed = known.index != charter.index;
            if changed {
                known.clone_from(charter);
            }
            changed
        });
        let decided = |(id, reply): &mut (LogId, oneshot::Sender<_>)| {
            let is_lost = member.id_of(id.index) != Some(*id);
            (is_lost || id.index <= charter.index || reply.is_closed()).then_some(is_lost)
        };
        self.changes.retain_mut(|change| match decided(change) {
            None => true,
            Some(is_lost) => {
                let (_, reply) = std::mem::replace(change, (LogId::default(), oneshot::channel().0));
                _ = reply.send(if is_lost { Err(ChangeRefused::NotLeading) } else { Ok(()) });
                false
            }
        });
        Ok(())
    }

    /// The place of the next entry, if this node may fill it now.
    pub(super) fn place(&self, replica: &Replica) -> Option<LogId> {
        match &self.member {
            Some(member) => member.next(replica),
            None => Some(replica.last().next()),
        }
    }

    /// The election that this node won; the first, if there never was one.
    pub(super) fn leads(&self) -> Option<u64> {
        self.member.as_ref().map_or(Some(0), Member::leads)
    }

    pub(super) fn leader(&self) -> Option<u64> {
        self.member.as_ref().and_then(Member::leader)
    }

    pub(super) fn is_alone(&self) -> bool {
        self.member.is_none()
    }

    /// Appends an entry whose commands were carried out, at its place.
    pub(super) fn append(
        &mut self,
        replica: &mut Replica,
        id: LogId,
        entry: EntryBuilder,
        awaited: Awaited,
    ) -> Result<(), Stopped> {
        match &mut self.member {
            Some(member) => member.append(replica, id, entry, Awaited::Durable)?,
            None => replica
                .append(id, entry, awaited)
                .map_err(|error| Stopped::Store(error.to_string().into()))?,
        }
        self.go_on(replica)
    }

    /// The last entry of which may leave what follows from it.
    pub(super) fn committed(&self, replica: &Replica) -> u64 {
        self.member.as_ref().map_or_else(|| replica.journal.committed(), Member::committed)
    }

    /// Asks others whether this node still leads: see [`Member::ask`]. Zero if there are none.
    pub(super) fn ask(&mut self) -> u64 {
        self.member.as_mut().map_or(0, Member::ask)
    }

    /// The last question that was answered with yes.
    pub(super) fn confirmed(&self) -> u64 {
        self.member.as_ref().map_or(0, Member::confirmed)
    }
}
