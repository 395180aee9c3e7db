//! The name, type, labels and help text of every Prometheus metric.
//!
//! The `# HELP` lines of `/metrics` and `docs/reference/metrics.md` are generated from this table. Recording
//! a sample does not consult it.
//!
//! Invariant: the table lists exactly the metrics that the server emits. A test compares it with the string
//! literals in `src/`, so code must spell out a metric's whole name.

/// A Prometheus metric type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Counter,
    Gauge,
    Histogram,
}

impl Kind {
    /// The name in a `# TYPE` line.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

/// The properties of a metric.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    pub name: &'static str,
    pub kind: Kind,
    /// The label names in the order of `/metrics`, without a histogram's `le`.
    pub labels: &'static [&'static str],
    /// One line that includes the unit.
    pub help: &'static str,
}

/// A section of `docs/reference/metrics.md`.
#[derive(Clone, Copy, Debug)]
pub struct Section {
    pub title: &'static str,
    pub introduction: &'static str,
    pub metrics: &'static [Spec],
}

/// Every metric, in the order of the table.
pub fn all() -> impl Iterator<Item = &'static Spec> {
    SECTIONS.iter().flat_map(|section| section.metrics)
}

/// Looks a metric up by its whole name, in linear time.
#[must_use]
pub fn find(name: &str) -> Option<&'static Spec> {
    all().find(|spec| spec.name == name)
}

macro_rules! sections {
    ($($title:literal, $introduction:literal {
        $($kind:ident $name:ident($($label:ident),*) $help:literal;)+
    })+) => {
        /// Every metric, grouped by subject.
        pub const SECTIONS: &[Section] = &[$(Section {
            title: $title,
            introduction: $introduction,
            metrics: &[$(Spec {
                name: stringify!($name),
                kind: Kind::$kind,
                labels: &[$(stringify!($label)),*],
                help: $help,
            },)+],
        },)+];
    };
}

sections! {
    "Queues, topics and schedules",
    "Only the leader reports these, for the first `broker.queues_in_metrics` queues by name and as many \
     topics and schedules. They are refreshed every `store.checkpoint_interval_ms`. Counters restart at 0 when the leader \
     changes." {
        Gauge bbq_queue_ready(queue) "Messages ready for delivery, even if the queue is paused or throttled.";
        Gauge bbq_queue_scheduled(queue) "Messages waiting for a delay or a snooze to end.";
        Gauge bbq_queue_retrying(queue) "Messages waiting for the backoff after a failed attempt to end.";
        Gauge bbq_queue_blocked(queue) "Messages waiting behind one with the same ordering key or id.";
        Gauge bbq_queue_leased(queue) "Messages leased to consumers.";
        Gauge bbq_queue_dead_letter_pending(queue)
            "Messages waiting to be moved to the dead-letter queue.";
        Gauge bbq_queue_bytes(queue) "Size of the messages in all states, in bytes.";
        Gauge bbq_queue_consumers(queue) "Subscribe streams and waiting Receive calls.";
        Gauge bbq_queue_oldest_message_age_seconds(queue)
            "Age of the oldest message that is ready, blocked or waiting for a retry, in seconds; 0 if \
             there is none. A scheduled message counts only from the time when it is due.";
        Gauge bbq_queue_limit_used_ratio(queue)
            "Used fraction of `max_messages` or `max_bytes`, whichever is higher. Absent without a limit, \
             and with DROP_OLDEST.";
        Gauge bbq_queue_is_dead_letter_queue(queue)
            "1 if the server created the queue for dead letters, or another queue names it for them.";
        Gauge bbq_queue_paused(queue) "1 while the queue is paused.";
        Gauge bbq_queue_paused_groups(queue) "Kinds and fairness keys that are paused.";
        Gauge bbq_queue_paused_messages(queue)
            "The part of `bbq_queue_ready` that is known to belong to a paused kind or fairness key.";
        Gauge bbq_queue_waiting_keys(queue)
            "Fairness keys with a lane of their own, which not every waiting key gets. A key counts once for each priority.";
        Gauge bbq_queue_rate_limit(queue) "The rate limit, in messages per second. Absent without one.";
        Gauge bbq_queue_max_in_flight(queue) "The limit on `bbq_queue_leased`. Absent without one.";
        Gauge bbq_queue_circuit_open(queue)
            "1 while the circuit is open or half-open. Absent without a circuit breaker.";
        Counter bbq_queue_circuit_openings_total(queue)
            "Times that the circuit opened. Absent without a circuit breaker.";
        Counter bbq_queue_published_total(queue)
            "Messages stored, including those dead-lettered or redriven into the queue.";
        Counter bbq_queue_delivered_total(queue) "Deliveries, including redeliveries.";
        Counter bbq_queue_redelivered_total(queue) "Deliveries after a failed attempt or a consumer's crash.";
        Histogram bbq_queue_wait_seconds(queue)
            "Time from becoming ready until the delivery, in seconds. It excludes delays and backoffs. Absent until \
             the first delivery.";
        Histogram bbq_queue_processing_seconds(queue)
            "Time from the delivery until the ack or nack, in seconds. It includes the time in a worker's prefetch \
             buffer. Absent until the first of those.";
        Counter bbq_queue_acked_total(queue) "Messages acked.";
        Counter bbq_queue_failed_total(queue)
            "Failed attempts, whether or not they count towards `max_attempts`.";
        Counter bbq_queue_unhandled_total(queue)
            "Deliveries that a worker has put back for another worker, for example because of an unknown kind.";
        Counter bbq_queue_dead_lettered_total(queue)
            "Messages moved from this queue to its dead-letter queue.";
        Counter bbq_queue_dropped_total(queue, reason)
            "Messages removed without an ack, purge or delete: `expired`, `overflow` (DROP_OLDEST) or \
             `discarded` (`discard_dead_letters`).";
        Counter bbq_topic_dropped_total(topic, reason)
            "Messages that matched no binding of a topic with `discard_unroutable`. The reason is `unroutable`.";
        Gauge bbq_schedule_blocked(schedule, queue)
            "1 while the schedule cannot publish, because its queue is full or gone, or the clock was set back. Absent \
             otherwise.";
        Gauge bbq_schedule_overrun_times(schedule, queue)
            "The schedule's times that have come while its last run is unfinished. Absent unless there are such times. \
             Only a schedule whose message has an id knows its last run.";
        Gauge bbq_schedule_overrun_seconds(schedule, queue)
            "Time since the first of the `bbq_schedule_overrun_times`, in seconds.";
    }

    "Totals",
    "These cover all queues and topics. Only the leader counts, and a follower's gauges are 0 or absent, so \
     sum them over a cluster." {
        Gauge bbq_queues() "Queues, including dead-letter queues.";
        Gauge bbq_consumers() "Subscribe streams and waiting Receive calls.";
        Gauge bbq_messages_ready() "Messages ready for delivery, even if their queue is paused or throttled.";
        Gauge bbq_messages_scheduled() "Messages waiting for a delay or a snooze to end.";
        Gauge bbq_messages_retrying() "Messages waiting for the backoff after a failed attempt to end.";
        Gauge bbq_messages_blocked() "Messages waiting behind one with the same ordering key or id.";
        Gauge bbq_messages_leased() "Messages leased to consumers.";
        Gauge bbq_messages_dead_letter_pending()
            "Messages waiting to be moved to a dead-letter queue.";
        Gauge bbq_messages_bytes() "Size of the messages in all states, in bytes.";
        Counter bbq_messages_published_total()
            "Messages stored by a publish or a schedule, once for each queue that they reach. Duplicates do \
             not count.";
        Counter bbq_messages_delivered_total() "Deliveries, including redeliveries.";
        Counter bbq_messages_redelivered_total() "Deliveries after a failed attempt or a consumer's crash.";
        Counter bbq_messages_settled_total(outcome)
            "Receipts applied: `ack`, `nack`, `unstarted` (a prefetched message was returned) or `extend` \
             (the message stays leased).";
        Counter bbq_messages_dead_lettered_total() "Messages moved to a dead-letter queue.";
        Counter bbq_messages_expired_total()
            "Messages whose time to live ended, whether they were dropped or became dead letters.";
        Counter bbq_messages_dropped_total(reason)
            "Messages removed without an ack, purge or delete: `expired`, `overflow`, `discarded` or \
             `unroutable`.";
        Counter bbq_messages_redriven_total() "Messages moved by a redrive.";
        Counter bbq_messages_deleted_total()
            "Messages deleted selectively. Purging a whole queue does not count.";
        Gauge bbq_schedules() "Cron schedules.";
        Counter bbq_schedule_times_total(outcome) "Scheduled runs: `fired` or `skipped`.";
    }

    "Calls and connections",
    "`method` is the gRPC path, or `other` if it is unknown. `transport` is `h3`, `h2`, `h2c`, `h1`, `web`, `sqs` \
     or `node` (gRPC between nodes, not Raft)." {
        Counter bbq_calls_total(method, transport, code) "Completed calls, by gRPC status code.";
        Gauge bbq_calls_in_flight(method, transport) "Calls in flight, including streams.";
        Histogram bbq_call_duration_seconds(method, transport)
            "Duration of calls, in seconds. It includes the wait of a long poll and the whole life of a \
             stream.";
        Gauge bbq_connections(transport) "Open connections.";
        Gauge bbq_connections_max() "The limit on open connections, which all transports but `web` share. One token name may use half.";
        Counter bbq_connections_total(transport) "Connections opened.";
        Gauge bbq_streams(transport) "HTTP requests in flight, including streaming calls.";
        Counter bbq_stalled_calls_reset_total()
            "Calls reset because they read nothing while others waited for memory.";
        Histogram bbq_broker_step_seconds()
            "Duration of one iteration of the leader's event loop, in seconds. Other requests wait for it.";
    }

    "Memory",
    "[Memory](../operations/configuration.md#memory) explains the budget and its shares." {
        Gauge bbq_memory_budget_bytes() "Memory that the server may use, in bytes.";
        Gauge bbq_memory_used_bytes() "Resident heap and stacks, in bytes; 0 without `/proc`.";
        Gauge bbq_memory_low() "1 while publishes are refused for lack of memory.";
        Gauge bbq_limit_used_ratio(setting)
            "Highest fraction that a namespace uses of a share of the memory for state; 1 after a \
             refusal. The setting is `memory`. Leader only.";
        Gauge bbq_memtable_bytes()
            "Approximate memory of the memtables and their checkpoints, in bytes. Leader only.";
    }

    "Storage",
    "[Recovery](../operations/recovery.md) says what to do about a full or damaged disk." {
        Gauge bbq_disk_free_bytes() "Free space for the data directory, in bytes.";
        Gauge bbq_disk_stalled() "1 while a disk write has made no progress for seconds.";
        Gauge bbq_publishes_refused()
            "1 while publishes are refused because the leader, or too many followers, lack disk space. \
             Leader only.";
        Gauge bbq_namespace_disk_bytes(namespace)
            "Disk space charged to a namespace for its backlog, in bytes. The leader reports the 100 \
             largest.";
        Gauge bbq_namespace_disk_share_bytes(namespace)
            "Disk space at which that namespace's publishes are refused, in bytes.";
        Gauge bbq_journal_bytes()
            "Journal that a restart would replay, in bytes. Leader only.";
        Counter bbq_commits_total() "Batches written and fsynced to this node's journal.";
        Histogram bbq_commit_bytes() "Size of a journal batch, in bytes.";
        Histogram bbq_commit_seconds()
            "Time to write and fsync a journal batch, in seconds. It excludes replication.";
        Counter bbq_checkpoints_total() "Checkpoints completed.";
        Histogram bbq_checkpoint_seconds()
            "Duration of a checkpoint, including its wait for the journal, in seconds.";
        Counter bbq_compactions_total() "Compactions of the state files.";
        Counter bbq_damage_found_total()
            "Times that data on disk failed verification after startup. The same damage can count more than \
             once.";
        Gauge bbq_damaged_values()
            "Damaged values in blob files, each of up to 32 KiB, that could not be repaired yet.";
        Counter bbq_repaired_values_total()
            "Damaged values in blob files that were repaired without loss, from parity or from peers.";
        Counter bbq_outcome_evictions_total()
            "Times that a queue's oldest outcomes were evicted before their `outcome_retention`, because they exceeded the \
             budget or a quota.";
        Counter bbq_results_dropped_total() "Results that were not kept, because the disk was full or far behind.";
        Gauge bbq_outcome_bytes() "What the stored outcomes count against their budget. Only set on the leader.";
        Gauge bbq_outcome_budget_bytes() "The budget for outcomes; see `quotas.outcome_bytes`. Only set on the leader.";
        Counter bbq_messages_lost_total()
            "Messages that this node has found destroyed by disk damage, without an intact copy.";
        Counter bbq_scrub_bytes_total() "Bytes read by the scrub.";
        Gauge bbq_last_scrub_timestamp_seconds()
            "Unix time at which a scrub last completed without finding damage; 0 if none has since startup.";
        Gauge bbq_last_backup_timestamp_seconds()
            "Unix time at which this node last finished sending a backup; 0 if it has not since startup.";
    }

    "Cluster",
    "Each node of a [cluster](../operations/cluster.md) reports its own view." {
        Gauge bbq_cluster_version()
            "The cluster version, which selects the features and the stored format. A standalone server has one too.";
        Gauge bbq_cluster_max_version()
            "The highest cluster version that this node's binary and its `cluster.max_version` allow.";
        Gauge bbq_cluster_is_leader() "1 if this node is the leader.";
        Gauge bbq_cluster_has_leader() "1 if this node knows a leader.";
        Gauge bbq_cluster_nodes() "Members of the cluster, including those that do not vote.";
        Gauge bbq_cluster_unreachable_nodes(node)
            "1 if this node cannot reach the member at the address `node`. Always 0 while this node follows a leader.";
        Gauge bbq_cluster_inconsistent_nodes(node)
            "1 if the member's state differs from this leader's after the same log entry. 0 on a follower.";
        Gauge bbq_cluster_entries_behind(node) "Log entries that the member lacks. 0 on a follower.";
        Gauge bbq_cluster_clock_skew_seconds(node)
            "The difference between the member's wall clock and that of the majority. 0 on a follower.";
        Gauge bbq_cluster_memory_low() "1 if the queues' state needs more memory than this member has.";
        Gauge bbq_cluster_disk_too_small() "1 while a copy of the cluster's data does not fit on this member's disk.";
        Counter bbq_cluster_elections_total() "Elections in which this node was a candidate.";
        Counter bbq_cluster_old_copies_total()
            "Connections that this node refused, because they had a member's key but not its current address.";
        Counter bbq_cluster_refusals_total() "Connections and joins of other nodes that this node refused.";
        Counter bbq_cluster_repairs_total() "Repairs of this node's data from a snapshot that were started.";
        Gauge bbq_cluster_lost_data_directories()
            "`lost-*` directories in the data directory. They keep confirmed entries that the cluster has \
             lost.";
    }

    "Security and telemetry",
    "[Security](../operations/security.md) covers certificates, JWTs, quotas and the audit log." {
        Gauge bbq_build_info(version) "Always 1; the label gives the server's version.";
        Gauge bbq_config_last_reload_successful()
            "0 if the last reload of the configuration failed, so that the old quotas still apply; \
             otherwise 1.";
        Gauge bbq_certificate_expiry_timestamp_seconds(kind)
            "Unix time of the earliest expiry of each kind in use: `server` (the presented chain), `ca` (the CA \
             of a generated certificate), `client_ca` or `client_crl` (its next update).";
        Gauge bbq_certificate_last_reload_successful()
            "0 if the last reload of the TLS files failed, so that the next start would fail too; otherwise 1.";
        Gauge bbq_tokens_expiring()
            "Tokens that expire within 14 days, and either are in the last quarter of a lifetime of more than a \
             day, or were rotated and are still in use.";
        Counter bbq_client_certificates_refused_total()
            "Client certificates that failed verification in a TLS handshake.";
        Counter bbq_jwt_key_fetches_failed_total() "Attempts to fetch the keys that verify JWTs, which failed or found no usable key.";
        Counter bbq_audit_lines_lost_total(reason)
            "Audit log lines lost: `write` (the write failed) or `slow` (the buffer was full).";
        Counter bbq_audit_lines_suppressed_total()
            "Audit log lines about refusals that exceeded their rate limit.";
        Counter bbq_log_lines_lost_total(reason)
            "Log lines lost: `slow` (the buffer was full) or `flood` (a statement exceeded its rate limit).";
        Counter bbq_spans_dropped_total() "Spans dropped because the buffer was full or the export failed.";
    }
}
