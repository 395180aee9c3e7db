//! The node task: alternates between following and leading until it is stopped.
//!
//! While the node is the leader, a [`Broker`] serves callers. A standalone node is always the leader.

use std::time::Duration;

use bbq_engine::{Engine, Queue};
use bbq_raft::replica::{RecoveryError, Replica};
use bbq_raft::{ClusterConfig, RaftError, RaftNode, RaftOptions, SavedCountdown, SyncState};
use bbq_raft::{DriverEvent, HandoverReason, Mailbox, NodeCommand, RaftDriver, StatePublishers};
use bbq_store::Opened;
use bbq_types::{RowTable, Timestamp};
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval};

use super::clock::Clock;
use super::error::Stopped;
use super::handle::Handle;
use super::settings::BrokerSettings;
use super::stats::gauges;
use super::task::{Broker, BrokerEnd, handle_store_event, recover};

const DOWNTIME_LOGGED_MIN: bbq_types::Millis = bbq_types::Millis::seconds(60);
const QUEUES_LOGGED_MAX: usize = 20;

/// Which node serves clients, as far as this node knows.
#[derive(Clone)]
pub enum Leadership {
    /// No leader is known, or this node was elected and is not ready yet.
    Unknown,
    /// The node with this id is the leader.
    Remote(u64),
    /// This node is the leader.
    Local(Handle),
}

/// A node's role when it stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitRole {
    Leader,
    /// The value is the index of the last entry in this node's journal.
    Follower(u64),
}

/// The state of a node. Spawn [`NodeTask::run`] to run it.
pub struct NodeTask {
    replica: Replica,
    driver: RaftDriver,
    settings: BrokerSettings,
    leadership: watch::Sender<Leadership>,
}

/// Controls and observes a running [`NodeTask`].
pub struct NodeHandle {
    pub commands: mpsc::UnboundedSender<NodeCommand>,
    pub leadership: watch::Receiver<Leadership>,
    pub config: watch::Receiver<ClusterConfig>,
    /// How far the node is behind the leader.
    pub sync_state: watch::Receiver<SyncState>,
    /// Whether the node's disk has stopped completing writes.
    pub is_disk_stalled: watch::Receiver<bool>,
    /// Why the owner of this handle should hand over the node's leadership.
    pub handover_reason: watch::Receiver<Option<HandoverReason>>,
    /// The countdown to the next cluster version, for the owner of this handle to save.
    pub countdown: watch::Receiver<Option<SavedCountdown>>,
    /// The committed access tokens.
    pub tokens: watch::Receiver<RowTable>,
    /// Exchanges copies of damaged values with other nodes.
    pub value_repair: bbq_store::ValueRepair,
}

impl NodeTask {
    /// Recovers the replica and builds the task. Without [`RaftOptions`], the node is a standalone server.
    ///
    /// # Errors
    /// If the journal is damaged or Raft cannot be initialized.
    pub fn start(
        opened: Opened,
        settings: BrokerSettings,
        options: Option<RaftOptions>,
        mailbox: Mailbox,
    ) -> Result<(Self, NodeHandle), NodeError> {
        let checkpoint_index = opened.snapshot.applied.index;
        let required = opened.snapshot.config_index;
        let (mut replica, events) = recover(opened, &settings)?;
        let checkpoint_index = checkpoint_index.max(replica.checkpointed_index());
        let (commands, command_inbox) = mpsc::unbounded_channel();
        let publishers = StatePublishers::default();
        let config = publishers.config.subscribe();
        let sync_state = publishers.sync_state.subscribe();
        let is_disk_stalled = publishers.is_disk_stalled.subscribe();
        let handover_reason = publishers.handover_reason.subscribe();
        let countdown = publishers.countdown.subscribe();
        let (leadership, leadership_receiver) = watch::channel(Leadership::Unknown);
        let mut driver =
            RaftDriver::new(events, command_inbox, Some(mailbox), publishers, settings.upgrade.clone());
        if let Some(options) = options {
            let node = RaftNode::new(options, &mut replica, checkpoint_index)?;
            let stored = node.config().index;
            if stored < required {
                return Err(RaftError::StaleConfig { stored, required }.into());
            }
            driver.enable_raft(node);
        }
        let tokens = replica.committed_tokens().subscribe();
        let handle = NodeHandle {
            commands,
            tokens,
            value_repair: replica.store.value_repair(),
            leadership: leadership_receiver,
            config,
            sync_state,
            is_disk_stalled,
            handover_reason,
            countdown,
        };
        Ok((Self { replica, driver, settings, leadership }, handle))
    }

    /// Runs until [`NodeCommand::Stop`] arrives.
    ///
    /// # Errors
    /// If the store or Raft fails. After [`Stopped::Damaged`] the store is closed and may be repaired. After
    /// any other error the process must exit.
    pub async fn run(self) -> Result<ExitRole, Stopped> {
        let exit = self.follow_and_lead().await;
        if let Err(Stopped::Damaged(_)) = exit {
            gauges::record_damage();
        }
        exit
    }

    async fn follow_and_lead(mut self) -> Result<ExitRole, Stopped> {
        loop {
            if let Some(role) = self.follow().await? {
                return Ok(role);
            }
            let clock = self.clock();
            let (handle, broker) = Broker::new(self.replica, self.driver, clock, self.settings.clone());
            self.settings.skipped_epochs = 0;
            self.leadership.send_replace(Leadership::Local(handle));
            let end = broker.serve_term().await;
            if matches!(end, Err(Stopped::Damaged(_))) {
                self.leadership.send_replace(Leadership::Unknown);
            }
            match end? {
                BrokerEnd::Finished => return Ok(ExitRole::Leader),
                BrokerEnd::Deposed { replica, driver } => {
                    self.leadership.send_replace(Leadership::Unknown);
                    (self.replica, self.driver) = (*replica, *driver);
                }
            }
        }
    }

    /// The clock for a new term. It continues from the previous leader's clock, so that skew between the
    /// nodes does not expire leases. If no leader was seen since startup, a majority's wall clocks give the downtime.
    fn clock(&self) -> Clock {
        let record = self.replica.engine.record();
        let agreed = self.driver.agreed_clock();
        let wall = Box::new(move || agreed.now_us());
        if let Some(time) = self.driver.leader_time() {
            return Clock::starting_at(time.max(record.now), record.clock_offset, wall);
        }
        let clock = Clock::starting_after(record, wall);
        if record.now != Timestamp::default() {
            log_downtime(&self.replica.engine, clock.view().since(record.now));
        }
        clock
    }

    /// Runs as a follower. Returns `None` once this node can append as the leader, `Some` when stopped.
    async fn follow(&mut self) -> Result<Option<ExitRole>, Stopped> {
        let period = Duration::from_millis(self.replica.store.options().checkpoint_interval_ms.max(1));
        let mut checkpoints = interval(period);
        checkpoints.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.driver.advance(&mut self.replica)?;
            self.replica.publish_committed_tokens();
            if self.driver.is_stopping() {
                // Take no final checkpoint: a checkpoint must not include uncommitted entries, and the
                // journal has every entry anyway.
                return Ok(Some(ExitRole::Follower(self.replica.last_id().index)));
            }
            if self.driver.next_log_id(&self.replica).is_some() {
                return Ok(None);
            }
            let leader = if self.driver.term_if_leader().is_none() { self.driver.leader() } else { None };
            self.leadership.send_if_modified(|leadership| {
                let current =
                    if let Leadership::Remote(current) = leadership { Some(*current) } else { None };
                let changed = current != leader;
                if changed {
                    *leadership = leader.map_or(Leadership::Unknown, Leadership::Remote);
                }
                changed
            });
            tokio::select! {
                biased;
                event = self.driver.next() => self.on_event(event)?,
                _ = checkpoints.tick() => {
                    self.replica.begin_checkpoint();
                }
            }
            self.replica.store.check_disk_if_due();
            if self.replica.checkpoint_due() {
                self.replica.begin_checkpoint();
            }
        }
    }

    fn on_event(&mut self, event: DriverEvent) -> Result<(), Stopped> {
        match event {
            DriverEvent::Store(event) => {
                handle_store_event(&mut self.replica, &self.driver, event.as_ref())?;
                gauges::set_disk_free(&self.replica.store);
            }
            DriverEvent::Message(message) => self.driver.on_message(message),
            DriverEvent::Tick => self.driver.on_tick(&self.replica),
            DriverEvent::Work => {}
            DriverEvent::Command(command) => self.driver.on_command(&mut self.replica, command),
        }
        Ok(())
    }
}

/// Says how long the server was down, and which messages that can expire. A single server cannot tell downtime
/// from a clock that is ahead, so this is the operator's only hint.
fn log_downtime(engine: &Engine, downtime: bbq_types::Millis) {
    if downtime < DOWNTIME_LOGGED_MIN {
        return;
    }
    let expiring = engine.queues().filter(|queue| queue.may_expire() && queue.depth().messages() > 0);
    let describe = |queue: &Queue| {
        let time_to_live = queue.settings().time_to_live;
        let have_all_expired = time_to_live > bbq_types::Millis(0) && time_to_live <= downtime;
        let share = if have_all_expired { "all" } else { "perhaps some" };
        format!("{share} of the {} messages of {}", queue.depth().messages(), queue.record().name)
    };
    let expiring: Vec<_> = expiring.take(QUEUES_LOGGED_MAX).map(describe).collect();
    let gap = format!("by the clock, {downtime} have passed since the last change");
    if expiring.is_empty() {
        tracing::info!("{gap}");
    } else {
        tracing::warn!(
            "{gap}, so these expire now: {}. If that is wrong, check the clock",
            expiring.join("; ")
        );
    }
}

/// Why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    #[error(transparent)]
    Raft(#[from] RaftError),
}

impl NodeError {
    /// Whether the node's files do not verify or do not agree.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Recovery(error) => error.is_damage(),
            Self::Raft(error) => error.is_damage(),
        }
    }
}

impl From<RaftError> for Stopped {
    fn from(error: RaftError) -> Self {
        let message = error.to_string().into();
        match error {
            error if error.is_damage() => Self::Damaged(message),
            RaftError::ConflictingCommit { .. } => Self::Diverged(message),
            RaftError::Entry { .. } => Self::BadEntry(message),
            RaftError::Library(_) | RaftError::Version(_) => Self::Cluster(message),
            _ => Self::Store(message),
        }
    }
}
