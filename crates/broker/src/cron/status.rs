//! The schedules' part of the metrics. The broker collects the figures, and a scrape renders them.

use bbq_types::{Millis, QueueName, ScheduleName};

/// The state of the schedules. Each list has at most `broker.queues_in_metrics` entries.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScheduleMetrics {
    pub(crate) count: u64,
    /// The schedules that cannot publish, with their queues.
    pub(crate) blocked: Vec<(ScheduleName, QueueName)>,
    pub(crate) overruns: Vec<OverrunRow>,
}

/// An overrun that still lasts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OverrunRow {
    pub(crate) schedule: ScheduleName,
    pub(crate) queue: QueueName,
    pub(crate) times: u64,
    pub(crate) duration: Millis,
}
