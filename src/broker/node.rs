//! A node: it leads, or follows whoever does.
//!
//! While it leads, a [`Broker`](super::Broker) serves callers. A node without others always leads.

use std::time::Duration;

use bbq_store::{Opened, StoreEvent};
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval};

use super::clock::{Clock, wall_us};
use super::error::Stopped;
use super::gauges;
use super::inbox::Handle;
use super::settings::BrokerSettings;
use super::task::BrokerEnd;
use super::task::{open_office, recover};
use crate::raft::replica::{RecoveryError, Replica};
use crate::raft::{ClusterConfig, RaftError, RaftNode, RaftOptions, SyncState};
use crate::raft::{DriverEvent, Mailbox, NodeCommand, RaftDriver, Watchers};

/// The node that answers callers.
#[derive(Clone)]
pub enum Leadership {
    /// Nobody, as far as this node knows.
    Unknown,
    /// Another member.
    Remote(u64),
    /// This node.
    Local(Handle),
}

/// A node's role when it was told to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitRole {
    /// It led, and everything is in a checkpoint.
    Leader,
    /// It followed, and had the entries up to this one.
    Follower(u64),
}

/// A node, to be run by one task.
pub struct NodeTask {
    replica: Replica,
    driver: RaftDriver,
    settings: BrokerSettings,
    office: watch::Sender<Leadership>,
}

/// How others reach a node.
pub struct NodeHandle {
    /// Tells it what to do.
    pub commands: mpsc::UnboundedSender<NodeCommand>,
    /// The node that answers callers now.
    pub leadership: watch::Receiver<Leadership>,
    pub config: watch::Receiver<ClusterConfig>,
    /// How far it is behind the leader.
    pub sync_state: watch::Receiver<SyncState>,
}

impl NodeTask {
    /// Replays what the checkpoint lacks. With a part, it is a member of a cluster.
    ///
    /// # Errors
    /// If the journal is damaged, or its part can't be taken.
    pub fn start(
        opened: Opened,
        settings: BrokerSettings,
        part: Option<RaftOptions>,
        mail: Mailbox,
    ) -> Result<(Self, NodeHandle), NodeError> {
        let checkpoint = opened.snapshot.applied.index;
        let (mut replica, events) = recover(opened, &settings)?;
        let (orders, ordered) = mpsc::unbounded_channel();
        let shown = Watchers::default();
        let (charter, standing) = (shown.config.subscribe(), shown.sync_state.subscribe());
        let (office, answering) = watch::channel(Leadership::Unknown);
        let mut driver = RaftDriver::new(events, ordered, Some(mail), shown);
        if let Some(part) = part {
            driver.join(RaftNode::new(part, &mut replica, checkpoint)?);
        }
        let handle =
            NodeHandle { commands: orders, leadership: answering, config: charter, sync_state: standing };
        Ok((Self { replica, driver, settings, office }, handle))
    }

    /// Leads and follows until it is told to end.
    ///
    /// # Errors
    /// If the store failed, or this node may not take part any more. The process must end.
    pub async fn run(mut self) -> Result<ExitRole, Stopped> {
        loop {
            if let Some(parting) = self.follow().await? {
                return Ok(parting);
            }
            let clock = self.clock();
            let (handle, broker) = open_office(self.replica, self.driver, clock, self.settings.clone());
            self.office.send_replace(Leadership::Local(handle));
            match broker.serve_term().await? {
                BrokerEnd::Finished => return Ok(ExitRole::Leader),
                BrokerEnd::Deposed { replica, driver } => {
                    self.office.send_replace(Leadership::Unknown);
                    (self.replica, self.driver) = (*replica, *driver);
                }
            }
        }
    }

    /// Time goes on as the last leader told it, whatever this node's wall clock shows. Only if there was no leader since the start, nobody
    /// else knows how late it is.
    fn clock(&self) -> Clock {
        let record = self.replica.engine.record();
        match self.driver.leader_time() {
            Some(told) => Clock::going_on(told.max(record.now), record.clock_offset, Box::new(wall_us)),
            None => Clock::starting_after(record, Box::new(wall_us)),
        }
    }

    /// Follows until this node leads, and may fill entries. Otherwise says why it ends.
    async fn follow(&mut self) -> Result<Option<ExitRole>, Stopped> {
        let every = Duration::from_millis(self.replica.store.options().checkpoint_interval_ms.max(1));
        let mut checkpoints = interval(every);
        checkpoints.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.driver.advance(&mut self.replica)?;
            if self.driver.is_stopping() {
                // Entries that are not agreed upon yet stay in the journal.
                return Ok(Some(ExitRole::Follower(self.replica.last().index)));
            }
            if self.driver.next_log_id(&self.replica).is_some() {
                return Ok(None);
            }
            let leader = self.driver.leader().filter(|_| self.driver.leader_term().is_none());
            self.office.send_if_modified(|office| {
                let known = if let Leadership::Remote(known) = office { Some(*known) } else { None };
                let changed = known != leader;
                if changed {
                    *office = leader.map_or(Leadership::Unknown, Leadership::Remote);
                }
                changed
            });
            tokio::select! {
                biased;
                heard = self.driver.next() => self.on_heard(heard)?,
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

    fn on_heard(&mut self, heard: DriverEvent) -> Result<(), Stopped> {
        match heard {
            DriverEvent::Store(None) => {
                return Err(Stopped::Store("the journal's thread ended unexpectedly".into()));
            }
            DriverEvent::Store(Some(StoreEvent::Failed { what })) => return Err(Stopped::Store(what.into())),
            DriverEvent::Store(Some(event)) => {
                gauges::note(&event);
                self.replica.handle(&event).map_err(|error| Stopped::Store(error.to_string().into()))?;
                gauges::disk(&self.replica.store);
            }
            DriverEvent::Message(letter) => self.driver.on_message(letter),
            DriverEvent::Tick => self.driver.on_tick(&self.replica.store),
            DriverEvent::Command(order) => self.driver.on_command(&mut self.replica, order),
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
    Raft(#[from] RaftError),
}

impl From<RaftError> for Stopped {
    fn from(error: RaftError) -> Self {
        let why = error.to_string().into();
        match error {
            RaftError::Disk(_) | RaftError::Append(_) | RaftError::Unreadable(_) | RaftError::Recovery(_) => {
                Self::Store(why)
            }
            RaftError::LostEntries { .. } => Self::Forgot(why),
            RaftError::Entry { .. }
            | RaftError::UnsupportedVersion { .. }
            | RaftError::ConflictingCommit { .. }
            | RaftError::Library(_) => Self::Cluster(why),
        }
    }
}
