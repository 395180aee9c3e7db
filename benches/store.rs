//! Measures the store on this machine's disk: `make bench-store ARGS='[directory] [messages]'`.
//!
//! The results depend far more on the disk than on the code, so compare ratios, not absolute values.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bbq_store::{EntryBuilder, Journal, NotifyOn, Opened, Store, StoreEvent, StoreOptions, open};
use bbq_types::{
    Attempt, Change, Command, Content, DeliveryState, DeliveryStatus, EngineRecord, Epoch, LogId, Priority,
    Publication, QueueId, QueueRecord, QueueSettings, Sequence, SubQueue, SubQueues, Timestamp,
};
use bytes::Bytes;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::Instant;

const QUEUE: QueueId = QueueId(0);

fn main() {
    let arguments: Vec<String> =
        std::env::args().skip(1).filter(|argument| !argument.starts_with("--")).collect();
    let root = arguments.first().map_or_else(|| PathBuf::from("target/bench-store"), PathBuf::from);
    let messages = arguments.get(1).map_or(1_000_000, |count| count.parse().expect("messages is a number"));
    _ = std::fs::remove_dir_all(&root);
    for (size, in_flight) in [(4 << 10, 1), (4 << 10, 3), (64 << 10, 1), (64 << 10, 3), (256 << 10, 3)] {
        commits(&root.join(format!("journal-{size}-{in_flight}")), size, in_flight);
    }
    for _ in 0..3 {
        backlog(&root.join("backlog"), messages, 256);
    }
    _ = std::fs::remove_dir_all(&root);
}

fn publish(size: usize) -> Command {
    Command::Publish(Publication::to(QUEUE, vec![Content(Bytes::from(vec![7; size]))]))
}

/// Appends entries of `size` bytes, with at most `in_flight` of them not yet durable.
fn commits(path: &Path, size: usize, in_flight: u64) {
    let Opened { mut journal, mut events, .. } =
        open(path, &StoreOptions::default()).expect("an empty directory opens");
    let command = publish(size);
    let count = ((256 << 20) / size).min(6000);
    let started = Instant::now();
    let mut waits = Vec::new();
    for _ in 0..count {
        while journal.last_id().index - journal.durable_index() >= in_flight {
            let event = events.blocking_recv().expect("the store reports");
            if let StoreEvent::Durable { took, .. } = event {
                waits.push(took);
            }
            journal.handle(&event);
        }
        let mut entry = EntryBuilder::new(Timestamp(1));
        entry.push(&command);
        journal.append(journal.last_id().next(), entry, NotifyOn::Durable);
    }
    drop(journal);
    waits.sort_unstable();
    let took = started.elapsed();
    let rate = per_second(count, took);
    println!(
        "journal, {} KiB, {in_flight} in flight: {rate:.0} entries/s, {:.1} MiB/s, sync p50 {:?}, p99 {:?}",
        size >> 10,
        per_second(count * size, took) / 1_048_576.0,
        waits[waits.len() / 2],
        waits[waits.len() * 99 / 100],
    );
}

fn per_second(count: usize, took: Duration) -> f64 {
    f64::from(u32::try_from(count >> 8).expect("a small number")) * 256.0 / took.as_secs_f64()
}

struct Run {
    journal: Journal,
    store: Store,
    events: UnboundedReceiver<StoreEvent>,
    cursor: Sequence,
    next: Sequence,
    last: LogId,
    checkpoints: Vec<Duration>,
}

impl Run {
    fn checkpoint_if(&mut self, wanted: bool) {
        if wanted && !self.store.checkpoint_running() {
            let mut sub_queues = SubQueues::default();
            sub_queues.get_mut(Priority::default()).cursor = self.cursor;
            let name = "q".parse().expect("a name");
            let empty = QueueRecord::new(QUEUE, name, QueueSettings::default(), Timestamp(1));
            let record = QueueRecord { sub_queues, next_sequence: self.next, ..empty };
            self.store.begin_checkpoint(self.last, EngineRecord::default(), [record].into_iter().collect());
        }
    }

    fn handle(&mut self) {
        let event = self.events.blocking_recv().expect("the store reports");
        match &event {
            StoreEvent::Checkpointed { took, .. } => self.checkpoints.push(*took),
            StoreEvent::Failed { error: what }
            | StoreEvent::Damaged { error: what }
            | StoreEvent::BadValue { error: what } => panic!("{what}"),
            StoreEvent::Written { .. }
            | StoreEvent::Durable { .. }
            | StoreEvent::Truncated { .. }
            | StoreEvent::RolledBack(_)
            | StoreEvent::Scrubbed { .. }
            | StoreEvent::Compacted(_)
            | StoreEvent::DiskChecked(_) => {}
        }
        self.journal.handle(&event);
        self.store.handle(&event);
    }

    /// Appends and applies one entry, then waits while the journal or the memtable exerts backpressure.
    fn entry(&mut self, command: &Command, changes: Vec<Change>) {
        let mut entry = EntryBuilder::new(Timestamp(1));
        entry.push(command);
        self.last = self.journal.last_id().next();
        self.store.record_append(self.journal.append(self.last, entry, NotifyOn::Durable));
        self.store.apply(changes);
        self.checkpoint_if(self.store.checkpoint_due());
        while self.journal.last_id().index - self.journal.durable_index() >= 3
            || self.store.pressure() != bbq_store::Pressure::None
        {
            self.handle();
        }
    }

    fn settle(&mut self) {
        while self.store.checkpoint_running() {
            self.handle();
        }
        self.checkpoint_if(true);
        while self.store.checkpoint_running() {
            self.handle();
        }
    }
}

/// Fills a queue, reopens the store, and reads, leases and settles every message. Over repeated runs the
/// directory should stop growing.
fn backlog(path: &Path, messages: u64, size: usize) {
    const BATCH: u64 = 1000;
    let options = StoreOptions::default();
    let Opened { journal, store, events, snapshot, .. } = open(path, &options).expect("it opens");
    let next = snapshot.queues.first().map_or(Sequence(1), |queue| queue.next_sequence);
    let begin = next;
    let end = next.plus(messages);
    let mut run =
        Run { journal, store, events, cursor: next, next, last: snapshot.applied, checkpoints: Vec::new() };
    let contents = vec![Content(Bytes::from(vec![7; size])); usize::try_from(BATCH).expect("a small number")];
    let started = Instant::now();
    while run.next < end {
        let first = run.next;
        run.next = first.plus(BATCH);
        let stored = Change::Stored {
            queue: QUEUE,
            first,
            published_at: Timestamp(1),
            messages: contents.clone(),
            sub_queues: Vec::new(),
        };
        run.entry(&Command::Publish(Publication::to(QUEUE, contents.clone())), vec![stored]);
    }
    run.settle();
    report("publish", messages, started.elapsed(), &run.checkpoints);
    drop(run);

    let started = Instant::now();
    let Opened { journal, store, events, snapshot, replay } = open(path, &options).expect("it opens again");
    println!("open with {messages} messages: {:?}, {} entries to replay", started.elapsed(), replay.count());
    let next = snapshot.queues[0].next_sequence;
    let mut run =
        Run { journal, store, events, cursor: begin, next, last: snapshot.applied, checkpoints: Vec::new() };

    let started = Instant::now();
    let reader = run.store.reader();
    let mut at = begin;
    while at < next {
        let found = reader.scan(QUEUE, (at, next), 1000, 1 << 20).expect("it reads");
        at = found.last().expect("every message is there").sequence.next();
    }
    report("read cold", messages, started.elapsed(), &[]);

    let started = Instant::now();
    while run.cursor < next {
        let from = run.cursor;
        run.cursor = from.plus(BATCH);
        let sequences = (from.0..run.cursor.0).map(Sequence);
        let delivery_state = DeliveryState {
            attempt: Attempt(1),
            uncounted: 0,
            history: None,
            epoch: Epoch(1),
            size: 256,
            sub_queue: SubQueue::default(),
            key: None,
            status: DeliveryStatus::Ready,
            lane_key: None,
            ready_at: Timestamp(0),
        };
        let leased =
            |sequence| Change::Tracked { queue: QUEUE, sequence, delivery_state: delivery_state.clone() };
        run.entry(
            &Command::StartEpoch { limit: 9, grace: bbq_types::Duration::default() },
            sequences.clone().map(leased).collect(),
        );
        let settled = |sequence| Change::Settled { queue: QUEUE, sub_queue: SubQueue::default(), sequence };
        run.entry(
            &Command::StartEpoch { limit: 9, grace: bbq_types::Duration::default() },
            sequences.map(settled).collect(),
        );
    }
    run.settle();
    report("lease and settle", messages, started.elapsed(), &run.checkpoints);
    drop(run);
    let bytes: u64 =
        ["state", "bodies", "journal"].iter().map(|name| directory_bytes(&path.join(name))).sum();
    println!("directory at the end: {} MiB", bytes >> 20);
}

fn report(what: &str, messages: u64, took: Duration, checkpoints: &[Duration]) {
    let rate = per_second(usize::try_from(messages).expect("a small number"), took);
    let longest = checkpoints.iter().max().copied().unwrap_or_default();
    println!("{what}: {rate:.0} messages/s, {} checkpoints, the longest {longest:?}", checkpoints.len());
}

fn directory_bytes(path: &Path) -> u64 {
    let entries = std::fs::read_dir(path).expect("it lists");
    entries.map(|entry| entry.and_then(|entry| entry.metadata()).map_or(0, |metadata| metadata.len())).sum()
}
