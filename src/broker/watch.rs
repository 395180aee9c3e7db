//! Copies the stats of all queues for watchers.
//!
//! A pass begins only when a watcher waits for it. All watchers share the copy, so a thousand cost as much as one.
//! A pass over many queues takes several steps, and calls are served in between.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bbq_types::{QueueName, Timestamp};
use futures_util::FutureExt as _;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::leader::calls::error::BrokerError;
use crate::leader::core::Core;
use crate::leader::core::stats::StatsRow;

/// The least time between the beginnings of two passes: the shortest interval of a watcher.
const SPACING: Duration = Duration::from_millis(100);
/// Queues copied at once: less than a millisecond's work.
const STEP: usize = 2048;
/// Between two steps.
const PAUSE: Duration = Duration::from_millis(5);

/// All queues, as one pass found them.
#[derive(Debug, Default)]
pub struct Stats {
    /// When the pass began.
    pub at: Timestamp,
    /// By name.
    rows: Vec<StatsRow>,
}

/// A watcher's view of the stats.
#[derive(Clone)]
pub struct Watch {
    opened: Timestamp,
    copies: watch::Receiver<Arc<Stats>>,
    /// Is told when a copy is waited for.
    wanted: Arc<Notify>,
    ended: watch::Receiver<()>,
    stopped: Arc<OnceLock<BrokerError>>,
}

impl Stats {
    #[must_use]
    pub fn named(&self, name: &QueueName) -> Option<&StatsRow> {
        self.rows.binary_search_by(|row| row.name.cmp(name)).ok().and_then(|place| self.rows.get(place))
    }

    /// The queues whose name begins so, by name.
    pub fn prefixed<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a StatsRow> {
        let first = self.rows.partition_point(|row| row.name.as_str() < prefix);
        self.rows.iter().skip(first).take_while(move |row| row.name.as_str().starts_with(prefix))
    }
}

impl Watch {
    pub(super) fn opened_at(&self, opened: Timestamp) -> Self {
        Self { opened, ..self.clone() }
    }

    /// The stats of a pass that began after `after` and after the watch was opened. Cancel safe.
    ///
    /// # Errors
    /// If the broker is draining or has stopped.
    pub async fn stats(&mut self, after: Option<Timestamp>) -> Result<Arc<Stats>, BrokerError> {
        loop {
            let stats = Arc::clone(&self.copies.borrow_and_update());
            if stats.at >= self.opened && after.is_none_or(|after| stats.at > after) {
                return Ok(stats);
            }
            self.wanted.notify_one();
            if self.copies.changed().await.is_err() {
                return Err(self.stopped());
            }
        }
    }

    /// Waits until `at`. Cancel safe.
    ///
    /// # Errors
    /// If the broker is draining or has stopped.
    pub async fn until(&mut self, at: Instant) -> Result<(), BrokerError> {
        tokio::select! {
            biased;
            // Nothing is ever sent there.
            _ = self.ended.changed() => Err(self.stopped()),
            () = tokio::time::sleep_until(at) => Ok(()),
        }
    }

    fn stopped(&self) -> BrokerError {
        self.stopped.get().cloned().unwrap_or(BrokerError::Draining)
    }
}

/// The broker's end of all watches.
pub(super) struct StatsCopier {
    /// None once the broker drains.
    senders: Option<(watch::Sender<Arc<Stats>>, watch::Sender<()>)>,
    wanted: Arc<Notify>,
    /// A pass was asked for and has not ended.
    is_wanted: bool,
    begun: Instant,
    due: Instant,
    copy: Stats,
    /// Where the running pass goes on.
    next: Option<QueueName>,
}

impl StatsCopier {
    pub(super) fn new(stopped: Arc<OnceLock<BrokerError>>) -> (Self, Watch) {
        let ((sender, copies), (end, ended)) = (watch::channel(Arc::default()), watch::channel(()));
        let (wanted, now) = (Arc::new(Notify::new()), Instant::now());
        let watch = Watch { opened: Timestamp(0), copies, wanted: Arc::clone(&wanted), ended, stopped };
        let (senders, copy) = (Some((sender, end)), Stats::default());
        (Self { senders, wanted, is_wanted: false, begun: now, due: now, copy, next: None }, watch)
    }

    /// Waits until the next step is due. Cancel safe: a watcher asks only once.
    pub(super) async fn due(&mut self) {
        if !self.is_wanted {
            self.wanted.notified().await;
            self.is_wanted = true;
        }
        tokio::time::sleep_until(self.due).await;
    }

    pub(super) fn end_watches(&mut self) {
        self.senders = None;
    }

    /// Copies some more queues, and shows them once it has all.
    pub(super) fn step(&mut self, now: Timestamp, core: &Core) {
        let from = self.next.take();
        if from.is_none() {
            (self.begun, self.copy.at) = (Instant::now(), now);
        }
        let mut queues = core.replica.engine.queues_from(from.as_ref().map_or("", QueueName::as_str));
        self.copy.rows.extend(queues.by_ref().take(STEP).map(|queue| core.stats_of(queue)));
        self.next = queues.next().map(|queue| queue.record().name.clone());
        self.due = Instant::now() + PAUSE;
        if self.next.is_some() {
            return;
        }
        self.due = self.due.max(self.begun + SPACING);
        // A watcher that needs a newer copy asks again.
        self.is_wanted = false;
        let _ = self.wanted.notified().now_or_never();
        let copy = std::mem::take(&mut self.copy);
        if let Some((sender, _)) = &self.senders {
            sender.send_replace(Arc::new(copy));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_watcher_is_served_although_other_work_came_first() {
        let (mut copier, mut watch) = StatsCopier::new(Arc::default());
        copier.due += SPACING;
        assert!(watch.stats(Some(Timestamp(0))).now_or_never().is_none());
        assert!(copier.due().now_or_never().is_none(), "it is too early");
        tokio::time::timeout(2 * SPACING, copier.due()).await.expect("the watcher still waits");
    }
}
