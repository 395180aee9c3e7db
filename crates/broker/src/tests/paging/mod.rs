//! The pager: waiting messages leave memory, and come back in time and in order.
//!
//! The clock stands still unless a test advances it, so a message that is late never arrives.

use std::collections::BTreeSet;
use std::sync::mpsc;

use bbq_engine::{Footprint, PAGE_RECORD_BYTES};
use bbq_types::SettingsField;
use tokio::time::Instant;

use super::*;

mod dead_letters;
mod flow_control;
mod lanes;
mod operations;

/// A broker whose clock only the test moves.
struct Paging {
    rig: Rig,
    directory: DataDirectory,
    disk: FaultyDisk,
    settings: BrokerSettings,
    started: Instant,
    /// Tokio advances a paused clock whenever it is idle, unless a blocking task runs. This one also ends a
    /// test that hangs.
    clock_holder: (mpsc::Sender<()>, JoinHandle<()>),
}

impl Paging {
    fn new(paging_threshold_bytes: u64) -> Self {
        Self::with(BrokerSettings { paging_threshold_bytes, ..BrokerSettings::default() })
    }

    fn with(settings: BrokerSettings) -> Self {
        let (sender, receiver) = mpsc::channel();
        let holder = tokio::task::spawn_blocking(move || _ = receiver.recv_timeout(Duration::from_secs(300)));
        let directory = DataDirectory::new();
        let started = Instant::now();
        let disk = FaultyDisk::default();
        let rig = Rig::on_paused_clock(&disk, directory.path(), &settings, started);
        Self { rig, directory, disk, settings, started, clock_holder: (sender, holder) }
    }

    /// Kills the broker, and starts a new one after `downtime_ms`.
    async fn restart(&mut self, downtime_ms: u64) {
        self.rig.task.abort();
        let _ = (&mut self.rig.task).await;
        advance(downtime_ms).await;
        self.rig = Rig::on_paused_clock(&self.disk, self.directory.path(), &self.settings, self.started);
    }

    /// Publishes messages given as (priority, delay in milliseconds).
    async fn publish(&self, queue: &QueueName, messages: impl IntoIterator<Item = (u32, u64)>) {
        let content = |(priority, delay)| {
            let priority = Priority::new(priority).unwrap();
            let delay = Millis(delay);
            Content::new(&Envelope { priority, delay, ..Envelope::default() }, b"m")
        };
        self.rig.handle.publish(queue.clone(), messages.into_iter().map(content).collect()).await.unwrap();
    }

    async fn wait_until(&self, queue: &QueueName, condition: impl Fn(&QueueView) -> bool) -> QueueView {
        loop {
            let view = self.rig.handle.show(queue.clone()).await.unwrap();
            if condition(&view) {
                return view;
            }
            assert!(!self.clock_holder.1.is_finished(), "gave up at {:?} {:?}", view.depth, view.footprint);
            // Leave the CPU to the store's threads. Tokio's `sleep` would never end on this clock.
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    async fn wait_until_paged(&self, queue: &QueueName) -> QueueView {
        self.wait_until(queue, |view| view.footprint.pageable == 0 && view.footprint.pages > 0).await
    }

    /// Settles the next `count` deliveries, and returns their sequences.
    async fn consume(
        &self,
        (queue, stream): (&QueueName, &mut Subscription),
        count: usize,
        settlement: &Settlement,
    ) -> Vec<u64> {
        let mut sequences = Vec::new();
        while sequences.len() < count {
            let batch = tokio::time::timeout(Duration::from_secs(20), stream.next());
            let batch = batch.await.expect("a delivery").unwrap().unwrap();
            sequences.extend(batch.iter().map(|delivery| delivery.receipt.sequence.0));
            let receipts = batch.iter().map(|delivery| Ok(delivery.receipt)).collect();
            assert_eq!(self.rig.handle.settle(queue.clone(), receipts, settlement.clone()).await, Ok(vec![]));
        }
        sequences
    }

    /// Receives until `slots` messages are held. No call may come back empty.
    async fn fill_slots(&self, queue: &QueueName, slots: usize) -> Vec<Delivery> {
        let mut held = Vec::new();
        while let free @ 1.. = u32::try_from(slots - held.len()).unwrap() {
            let deliveries = self.rig.receive(queue, free).await;
            assert!(!deliveries.is_empty(), "{free} of {slots} slots stay free");
            held.extend(deliveries);
        }
        held
    }

    async fn settle_all(&self, queue: &QueueName, deliveries: &[Delivery], settlement: Settlement) {
        let receipts = deliveries.iter().map(|delivery| Ok(delivery.receipt)).collect();
        assert_eq!(self.rig.handle.settle(queue.clone(), receipts, settlement).await, Ok(vec![]));
    }

    /// Receives and acks `count` messages, one call each, and returns their sequences.
    async fn receive_each(&self, queue: &QueueName, count: usize) -> Vec<u64> {
        let mut sequences = Vec::new();
        for _ in 0..count {
            let receipt = self.rig.receive(queue, 1).await.first().expect("a ready message").receipt;
            assert_eq!(self.rig.settle(queue, receipt, Settlement::Ack).await, None);
            sequences.push(receipt.sequence.0);
        }
        sequences
    }
}

async fn advance(ms: u64) {
    tokio::time::advance(Duration::from_millis(ms)).await;
}

const THRESHOLD: u64 = 1 << 20;
/// The memory of pageable messages above which publishers wait, and that of one more call.
const RESIDENT_MAX: u64 = THRESHOLD * 3 / 2 + 1000 * bbq_engine::TRACKED_BYTES;
const MESSAGES: u64 = 12_000;

/// A delay between 10 and 110 seconds, in no order.
fn scattered_delay(sequence: u64) -> u64 {
    10_000 + sequence * 7919 % 100 * 1000
}

/// Publishes [`MESSAGES`] messages with scattered delays, from several calls at once.
async fn publish_scattered(paging: &Paging, queue: &QueueName) {
    let call = async |first: u64| {
        paging.publish(queue, (first..first + 1000).map(|sequence| (0, scattered_delay(sequence)))).await;
        assert!(paging.wait_until(queue, |_| true).await.footprint.pageable <= RESIDENT_MAX);
    };
    // A call begins at a sequence that ends in 001, so the order of the calls does not matter.
    futures_util::future::join_all((1..MESSAGES).step_by(1000).map(call)).await;
}

fn due_by(ms: u64) -> BTreeSet<u64> {
    (1..=MESSAGES).filter(|&sequence| scattered_delay(sequence) <= ms).collect()
}

#[tokio::test(start_paused = true)]
async fn a_delivery_with_a_scattered_delay_does_not_read_a_chunk_for_itself() {
    let mut paging = Paging::new(THRESHOLD);
    let queue = paging.rig.create(QueueSettings::default()).await;
    let content = |sequence| {
        let envelope = Envelope { delay: Millis(scattered_delay(sequence)), ..Envelope::default() };
        Content::new(&envelope, &[(); 200].map(|()| rand::random::<u8>()))
    };
    paging.rig.handle.publish(queue.clone(), (1..=MESSAGES).map(content).collect()).await.unwrap();
    paging.wait_until_paged(&queue).await;
    // A clean stop takes a checkpoint, so that all messages are on disk only.
    paging.rig.stop().await;
    paging.rig =
        Rig::on_paused_clock(&paging.disk, paging.directory.path(), &paging.settings, paging.started);
    let mut stream = paging.rig.subscribe(&queue, 1000).await;
    advance(9_000).await;
    let before = paging.disk.bytes_read();
    let mut delivered = 0;
    for _ in 0..20 {
        advance(1000).await;
        delivered += paging.consume((&queue, &mut stream), 120, &Settlement::Ack).await.len() as u64;
    }
    let bytes = (paging.disk.bytes_read() - before) / delivered;
    assert!((200..8000).contains(&bytes), "{bytes} bytes were read for each delivery");
}

#[tokio::test(start_paused = true)]
async fn error_texts_are_cut_before_their_pages_fill_the_disk() {
    const HEADROOM: u64 = 1 << 20;
    let mut paging = Paging::new(0);
    paging.disk.set_free_bytes(StoreOptions::default().reserve_bytes + HEADROOM);
    paging.restart(0).await;
    let queue = paging.rig.create(QueueSettings::default()).await;
    paging.publish(&queue, [(0, 0); 1000]).await;
    let nack =
        Settlement::Nack { retry: Retry::After(Millis::seconds(3600)), reason: "e".repeat(1000).into() };
    for _ in 0..10 {
        let receipts = paging.rig.receive(&queue, 100).await.iter().map(|it| Ok(it.receipt)).collect();
        assert_eq!(paging.rig.handle.settle(queue.clone(), receipts, nack.clone()).await, Ok(vec![]));
        paging.wait_until_paged(&queue).await;
    }
    let request = PageRequest { from: Sequence(0), count: 1000 };
    let items = paging.rig.handle.peek(queue, request, None, usize::MAX).await.unwrap().items;
    let errors: Vec<_> = items
        .iter()
        .map(|item| &item.delivery_state.as_ref().unwrap().last_failure().unwrap().error)
        .collect();
    assert_eq!((errors.len(), errors[0].len()), (1000, 1000));
    assert!(errors[999].ends_with("e [cut: low disk]"), "{}", errors[999]);
    assert!(errors.iter().map(|error| error.len() as u64).sum::<u64>() < HEADROOM / 2);
}

#[tokio::test(start_paused = true)]
async fn scattered_delays_leave_memory_and_end_on_time_also_after_a_restart() {
    let mut paging = Paging::new(THRESHOLD);
    let queue = paging.rig.create(QueueSettings::default()).await;
    publish_scattered(&paging, &queue).await;
    let view = paging.wait_until(&queue, |view| view.footprint.pageable <= THRESHOLD).await;
    assert_eq!((view.depth.scheduled, view.depth.ready), (MESSAGES, 0));
    assert!(view.footprint.pages < MESSAGES / 200 * PAGE_RECORD_BYTES, "{:?}", view.footprint);
    let mut delivered = BTreeSet::new();
    let mut stream = paging.rig.subscribe(&queue, 1000).await;
    for now in (10_000..=110_000).step_by(10_000) {
        if now == 60_000 {
            paging.restart(10_000).await;
            stream = paging.rig.subscribe(&queue, 1000).await;
        } else {
            advance(10_000).await;
        }
        let due = due_by(now);
        delivered.extend(
            paging.consume((&queue, &mut stream), due.len() - delivered.len(), &Settlement::Ack).await,
        );
        assert_eq!(delivered, due, "after {now} ms");
    }
    let view = paging.wait_until(&queue, |_| true).await;
    assert_eq!((view.depth, view.footprint.pages), (Depth::default(), 0));
}

#[tokio::test(start_paused = true)]
async fn messages_that_fall_due_without_a_consumer_count_as_ready_and_stay_on_disk() {
    let paging = Paging::new(THRESHOLD);
    let queue = paging.rig.create(QueueSettings::default()).await;
    publish_scattered(&paging, &queue).await;
    let bytes = paging.wait_until(&queue, |_| true).await.depth.bytes;
    advance(500).await;
    for now in (25_500..=125_500).step_by(25_000) {
        advance(25_000).await;
        let ready = due_by(now).len() as u64;
        let view = paging.wait_until(&queue, |view| view.depth.ready == ready).await;
        assert_eq!((view.depth.scheduled, view.depth.bytes), (MESSAGES - ready, bytes));
        assert!(view.footprint.pageable <= RESIDENT_MAX, "{:?}", view.footprint);
    }
    let mut stream = paging.rig.subscribe(&queue, 1000).await;
    let count = usize::try_from(MESSAGES).unwrap();
    let delivered = paging.consume((&queue, &mut stream), count, &Settlement::Ack).await;
    assert_eq!(BTreeSet::from_iter(delivered), due_by(u64::MAX));
}

#[tokio::test(start_paused = true)]
async fn a_paged_message_is_resident_before_it_is_due_and_not_delivered_early() {
    let paging = Paging::new(0);
    let queue = paging.rig.create(QueueSettings::default()).await;
    paging.publish(&queue, [(0, 60_000), (0, 3_600_000)]).await;
    paging.wait_until_paged(&queue).await;
    advance(59_999).await;
    paging.wait_until(&queue, |view| view.footprint.pageable > 0).await;
    assert!(paging.rig.receive(&queue, 10).await.is_empty());
    advance(1).await;
    assert_eq!(paging.receive_each(&queue, 1).await, [1]);
    assert_eq!(paging.wait_until_paged(&queue).await.depth.scheduled, 1);
}

#[tokio::test(start_paused = true)]
async fn a_receive_that_does_not_wait_gets_paged_messages_by_priority_and_age() {
    let mut paging = Paging::new(0);
    let queue = paging.rig.create(QueueSettings::default()).await;
    paging.publish(&queue, [(0, 9000), (5, 8000), (0, 7000), (9, 6000), (5, 5000)]).await;
    paging.wait_until_paged(&queue).await;
    paging.restart(10_000).await;
    paging.publish(&queue, [(0, 0), (7, 0)]).await;
    let view = paging.wait_until(&queue, |view| view.depth.ready == 7).await;
    assert_eq!(view.footprint.pageable, 0, "pages that are due entirely are not read");
    let oldest = paging.rig.handle.oldest(queue.clone(), Waiting::All).await.unwrap().unwrap();
    assert_eq!(paging.rig.handle.clock().since(oldest), Millis(5000), "the first to fall due has waited 5 s");
    assert_eq!(paging.receive_each(&queue, 7).await, [4, 7, 5, 2, 3, 1, 6]);
}

#[tokio::test(start_paused = true)]
async fn overdue_messages_leave_in_the_order_of_their_due_times_whether_paged_or_not() {
    for threshold in [0, THRESHOLD] {
        let mut paging = Paging::new(threshold);
        let queue = paging.rig.create(QueueSettings::default()).await;
        paging.publish(&queue, (0..1500).map(|index| (0, 60_000 - 10 * index))).await;
        paging.wait_until(&queue, |view| view.footprint.pageable <= threshold).await;
        advance(50_000).await;
        paging.wait_until(&queue, |view| view.depth.ready == 500).await;
        paging.restart(10_000).await;
        paging.wait_until(&queue, |view| view.depth.ready == 1500).await;
        let mut stream = paging.rig.subscribe(&queue, 50).await;
        let delivered = paging.consume((&queue, &mut stream), 1500, &Settlement::Ack).await;
        assert_eq!(delivered, Vec::from_iter((1..=1500).rev()), "threshold {threshold}");
    }
}

#[tokio::test(start_paused = true)]
async fn retries_that_back_off_do_not_stall_their_queue() {
    // The retries would take four times the memory for state.
    let settings = BrokerSettings {
        state_bytes: 2 << 20,
        paging_threshold_bytes: 300 << 10,
        ..BrokerSettings::default()
    };
    let paging = Paging::with(settings);
    let queue = paging.rig.create(QueueSettings::default()).await;
    paging.publish(&queue, [(0, 0); 6000]).await;
    let fail = Settlement::Nack { retry: Retry::After(Millis(60_000)), reason: "e".repeat(1000).into() };
    let mut stream = paging.rig.subscribe(&queue, 200).await;
    paging.consume((&queue, &mut stream), 6000, &fail).await;
    let view = paging.wait_until(&queue, |view| view.footprint.pageable <= 300 << 10).await;
    assert_eq!(view.depth.retrying, 6000);
    drop(stream);
    advance(60_000).await;
    let mut stream = paging.rig.subscribe(&queue, 200).await;
    let delivered = paging.consume((&queue, &mut stream), 6000, &Settlement::Ack).await;
    assert_eq!(BTreeSet::from_iter(delivered), (1..=6000).collect());
}

#[tokio::test(start_paused = true)]
async fn paged_retries_go_before_the_messages_that_were_published_after_they_fell_due() {
    let mut paging = Paging::new(0);
    let queue = paging.rig.create(QueueSettings::default()).await;
    paging.publish(&queue, [(0, 0); 3]).await;
    for (delivery, delay) in paging.rig.receive(&queue, 3).await.iter().zip([30_000, 10_000, 20_000]) {
        assert_eq!(
            paging.rig.settle(&queue, delivery.receipt, nack(Retry::After(Millis(delay)))).await,
            None
        );
    }
    paging.wait_until_paged(&queue).await;
    paging.restart(60_000).await;
    paging.publish(&queue, [(0, 0); 3]).await;
    assert_eq!(paging.receive_each(&queue, 6).await, [2, 3, 1, 4, 5, 6]);
}

#[tokio::test(start_paused = true)]
async fn a_paused_queue_leaves_its_ready_messages_on_disk_until_it_resumes() {
    let paging = Paging::new(0);
    let queue = paging.rig.create(QueueSettings { paused: true, ..QueueSettings::default() }).await;
    let mut stream = paging.rig.subscribe(&queue, 100).await;
    paging.publish(&queue, [(0, 1000); 50]).await;
    advance(1000).await;
    assert_eq!(paging.wait_until_paged(&queue).await.depth.ready, 50);
    assert!(paging.rig.receive(&queue, 1).await.is_empty());
    let fields = vec![SettingsField::Paused];
    let settings = QueueSettings::default();
    paging.rig.handle.update(queue.clone(), Patch::new(fields, settings)).await.unwrap();
    assert_eq!(paging.consume((&queue, &mut stream), 50, &Settlement::Ack).await, Vec::from_iter(1..=50));
}

#[tokio::test(start_paused = true)]
async fn the_small_pages_of_many_trickling_queues_are_merged() {
    let paging = Paging::new(0);
    let queues: Vec<QueueName> = (0..20).map(|number| format!("q{number}").parse().unwrap()).collect();
    for queue in &queues {
        paging.rig.handle.create(queue.clone(), QueueSettings::default()).await.unwrap();
    }
    let mut one_page = 0;
    for round in 0..60 {
        let publishes = queues.iter().map(|queue| paging.publish(queue, [(0, 100_000 - round); 3]));
        futures_util::future::join_all(publishes).await;
        if round == 0 {
            one_page = paging.wait_until_paged(&queues[0]).await.footprint.pages;
        }
    }
    let is_merged =
        |Footprint { pageable, pages, .. }| pageable == 0 && pages <= one_page + 7 * PAGE_RECORD_BYTES;
    for queue in &queues {
        assert_eq!(paging.wait_until(queue, |view| is_merged(view.footprint)).await.depth.scheduled, 180);
    }
    advance(100_000).await;
    for queue in &queues {
        let mut stream = paging.rig.subscribe(queue, 1000).await;
        let delivered = paging.consume((queue, &mut stream), 180, &Settlement::Ack).await;
        assert_eq!(BTreeSet::from_iter(delivered), (1..=180).collect());
    }
}

#[tokio::test(start_paused = true)]
async fn replaying_paging_gives_the_same_states() {
    let hashes = tempfile::NamedTempFile::new().unwrap();
    let state_hashes = Some(hashes.path().to_owned());
    let mut paging =
        Paging::with(BrokerSettings { state_hashes, paging_threshold_bytes: 0, ..Default::default() });
    let queue = paging.rig.create(QueueSettings::default()).await;
    for _ in 0..3 {
        paging.publish(&queue, [(0, 3500), (0, 4000), (3, 4000), (0, 600_000)]).await;
        paging.wait_until_paged(&queue).await;
        advance(4000).await;
        paging.wait_until(&queue, |view| view.depth.ready == 3).await;
        paging.receive_each(&queue, 3).await;
        paging.restart(0).await;
    }
    assert_eq!(paging.wait_until(&queue, |_| true).await.depth.messages(), 3);
    let text = std::fs::read_to_string(hashes).unwrap();
    let states: BTreeSet<_> = text.lines().filter_map(|line| line.split_once(' ')).collect();
    let indexes: BTreeSet<_> = states.iter().map(|(index, _)| index).collect();
    assert_eq!(states.len(), indexes.len(), "an entry replayed to another state");
    assert!(states.len() < text.lines().count(), "nothing was replayed");
}

#[tokio::test(start_paused = true)]
async fn a_snoozed_message_has_no_age_until_it_is_due_and_then_starts_at_zero() {
    for threshold in [0, THRESHOLD] {
        let paging = Paging::new(threshold);
        let queue = paging.rig.create(QueueSettings::default()).await;
        let age = async || {
            let oldest = paging.rig.handle.oldest(queue.clone(), Waiting::All).await.unwrap();
            oldest.map(|oldest| paging.rig.handle.clock().since(oldest))
        };
        paging.publish(&queue, [(0, 0)]).await;
        advance(100_000).await;
        assert_eq!(age().await, Some(Millis(100_000)));
        let held = paging.fill_slots(&queue, 1).await;
        paging.settle_all(&queue, &held, nack(Retry::Snooze(Millis(60_000)))).await;
        let view = paging.wait_until(&queue, |view| view.footprint.pageable <= threshold).await;
        assert_eq!((view.depth.scheduled, view.depth.retrying, age().await), (1, 0, None));
        advance(60_000).await;
        paging.wait_until(&queue, |view| view.depth.ready == 1).await;
        advance(1000).await;
        assert_eq!(age().await, Some(Millis(1000)), "threshold {threshold}");
    }
}
