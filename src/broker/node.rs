//! A node: it leads, or follows whoever does.
//!
//! While it leads, a [`Broker`](super::Broker) serves callers. A node without others always leads.

use std::time::Duration;

use bbq_store::{Opened, StoreEvent};
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval};

use super::clock::{Clock, wall_us};
use super::handle::Handle;
use super::recovery::{open_office, recover};
use super::seat::{Heard, Mail, MemberView, NodeOrder, Seat};
use super::task::BrokerEnd;
use crate::leader::calls::error::Stopped;
use crate::leader::gauges;
use crate::leader::settings::BrokerSettings;
use crate::raft::replica::{RecoveryError, Replica};
use crate::raft::{Charter, Member, Participant, Standing};

/// The node that answers callers.
#[derive(Clone)]
pub enum Office {
    /// Nobody, as far as this node knows.
    Vacant,
    /// Another member.
    Elsewhere(u64),
    /// This node.
    Here(Handle),
}

/// A node's role when it was told to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parting {
    /// It led, and everything is in a checkpoint.
    Led,
    /// It followed, and had the entries up to this one.
    Followed(u64),
}

/// A node, to be run by one task.
pub struct NodeTask {
    replica: Replica,
    seat: Seat,
    settings: BrokerSettings,
    office: watch::Sender<Office>,
}

/// How others reach a node.
pub struct NodeHandle {
    /// Tells it what to do.
    pub orders: mpsc::UnboundedSender<NodeOrder>,
    /// The node that answers callers now.
    pub office: watch::Receiver<Office>,
    pub charter: watch::Receiver<Charter>,
    /// How far it is behind the leader.
    pub standing: watch::Receiver<Standing>,
}

impl NodeTask {
    /// Replays what the checkpoint lacks. With a part, it is a member of a cluster.
    ///
    /// # Errors
    /// If the journal is damaged, or its part can't be taken.
    pub fn start(
        opened: Opened,
        settings: BrokerSettings,
        part: Option<Participant>,
        mail: Mail,
    ) -> Result<(Self, NodeHandle), NodeError> {
        let checkpoint = opened.snapshot.applied.index;
        let (mut replica, events) = recover(opened, &settings)?;
        let (orders, ordered) = mpsc::unbounded_channel();
        let shown = MemberView::default();
        let (charter, standing) = (shown.charter.subscribe(), shown.standing.subscribe());
        let (office, answering) = watch::channel(Office::Vacant);
        let mut seat = Seat::new(events, ordered, Some(mail), shown);
        if let Some(part) = part {
            seat.join(Member::new(part, &mut replica, checkpoint)?);
        }
        let handle = NodeHandle { orders, office: answering, charter, standing };
        Ok((Self { replica, seat, settings, office }, handle))
    }

    /// Leads and follows until it is told to end.
    ///
    /// # Errors
    /// If the store failed, or this node may not take part any more. The process must end.
    pub async fn run(mut self) -> Result<Parting, Stopped> {
        loop {
            if let Some(parting) = self.follow().await? {
                return Ok(parting);
            }
            let clock = self.clock();
            let (handle, broker) = open_office(self.replica, self.seat, clock, self.settings.clone());
            self.office.send_replace(Office::Here(handle));
            match broker.serve_term().await? {
                BrokerEnd::Finished => return Ok(Parting::Led),
                BrokerEnd::Deposed { replica, seat } => {
                    self.office.send_replace(Office::Vacant);
                    (self.replica, self.seat) = (*replica, *seat);
                }
            }
        }
    }

    /// Time goes on as the last leader told it, whatever this node's wall clock shows. Only if there was no leader since the start, nobody
    /// else knows how late it is.
    fn clock(&self) -> Clock {
        let record = self.replica.engine.record();
        match self.seat.told_time() {
            Some(told) => Clock::going_on(told.max(record.now), record.clock_offset, Box::new(wall_us)),
            None => Clock::starting_after(record, Box::new(wall_us)),
        }
    }

    /// Follows until this node leads, and may fill entries. Otherwise says why it ends.
    async fn follow(&mut self) -> Result<Option<Parting>, Stopped> {
        let every = Duration::from_millis(self.replica.store.options().checkpoint_interval_ms.max(1));
        let mut checkpoints = interval(every);
        checkpoints.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.seat.go_on(&mut self.replica)?;
            if self.seat.is_stopping() {
                // Entries that are not agreed upon yet stay in the journal.
                return Ok(Some(Parting::Followed(self.replica.last().index)));
            }
            if self.seat.place(&self.replica).is_some() {
                return Ok(None);
            }
            let leader = self.seat.leader().filter(|_| self.seat.leads().is_none());
            self.office.send_if_modified(|office| {
                let known = if let Office::Elsewhere(known) = office { Some(*known) } else { None };
                let changed = known != leader;
                if changed {
                    *office = leader.map_or(Office::Vacant, Office::Elsewhere);
                }
                changed
            });
            tokio::select! {
                biased;
                heard = self.seat.next() => self.on_heard(heard)?,
                _ = checkpoints.tick() => {
                    self.replica.begin_checkpoint();
                }
            }
            self.replica.store.look_at_disk();
            if self.replica.store.checkpoint_due() {
                self.replica.begin_checkpoint();
            }
        }
    }

    fn on_heard(&mut self, heard: Heard) -> Result<(), Stopped> {
        match heard {
            Heard::Store(None) => {
                return Err(Stopped::Store("the journal's thread ended unexpectedly".into()));
            }
            Heard::Store(Some(StoreEvent::Failed { what })) => return Err(Stopped::Store(what.into())),
            Heard::Store(Some(event)) => {
                gauges::note(&event);
                self.replica.handle(&event).map_err(|error| Stopped::Store(error.to_string().into()))?;
                gauges::disk(&self.replica.store);
            }
            Heard::Letter(letter) => self.seat.on_letter(letter),
            Heard::Tick => self.seat.on_tick(&self.replica.store),
            Heard::Order(order) => self.seat.on_order(&mut self.replica, order),
        }
        Ok(())
    }
}

/// Why a node can't start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// Its state could not be recovered.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    /// It can't take part in its cluster.
    #[error(transparent)]
    Consensus(#[from] crate::raft::ConsensusError),
}
