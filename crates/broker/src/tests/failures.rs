//! Failures that are not the message's fault: broken workers, which are throttled, and outages, which open a
//! circuit.

use bbq_types::{CircuitBreaker, CircuitState, Consumer, FairnessKey, Ordering, OrderingKey, SessionId};
use futures_util::FutureExt as _;
use tokio::time::Instant;

use super::prefetch::hold_clock;
use super::*;

/// How a worker gets its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    Stream,
    Session,
    /// A session that opens a new stream whenever it holds nothing.
    Reconnecting,
    /// Receive calls, each from another port.
    Polling,
}

/// A handler's reaction to a message.
#[derive(Clone, Copy, Debug)]
enum Job {
    AckAfter(u64),
    FailAfter(u64),
    Snooze,
}

const HANG: Job = Job::AckAfter(1 << 40);

struct Worker {
    link: Link,
    slots: u32,
    stream: Option<Subscription>,
    /// The jobs that it runs, each with its end.
    running: Vec<(u64, Receipt, Job)>,
    calls: u64,
}

/// Workers on one queue, on a clock that only the test moves.
struct Farm {
    rig: Rig,
    queue: QueueName,
    workers: Vec<Worker>,
    /// In milliseconds.
    now: u64,
    /// How far the clock moves at a time.
    step: u64,
    _guards: (DataDirectory, std::sync::mpsc::Sender<()>),
}

impl Farm {
    async fn new(settings: QueueSettings, link: Link, slots: &[u32]) -> Self {
        let clock = hold_clock();
        let dir = DataDirectory::new();
        // Without checkpoints, no delivery waits for a disk read while the clock moves on.
        let options = StoreOptions {
            checkpoint_interval_ms: 3_600_000,
            scrub_bytes_per_second: 0,
            ..StoreOptions::default()
        };
        let started = Instant::now();
        let wall = move || paused_wall_us(started);
        let opened = Rig::store(dir.path(), &options);
        let (handle, broker) = start_with_clock(Box::new(wall), opened, BrokerSettings::default()).unwrap();
        let rig = Rig { handle, task: tokio::spawn(broker.run()) };
        let queue =
            rig.create(QueueSettings { lease_duration: Some(Millis::seconds(3600)), ..settings }).await;
        let worker = |&slots: &u32| Worker { link, slots, stream: None, running: Vec::new(), calls: 0 };
        let workers = slots.iter().map(worker).collect();
        let mut farm = Self { rig, queue, workers, now: 0, step: 100, _guards: (dir, clock) };
        for index in 0..slots.len() {
            farm.fetch(index).await;
        }
        farm
    }

    async fn publish(&self, count: usize) {
        self.rig.publish(&self.queue, &vec!["m"; count]).await;
    }

    async fn view(&self) -> QueueView {
        self.rig.handle.show(self.queue.clone()).await.unwrap()
    }

    /// The numbers of acked messages and of dead letters.
    async fn outcome(&self) -> (u64, u64) {
        let QueueView { activity, depth, .. } = self.view().await;
        (activity.acked, activity.dead_lettered + depth.dead)
    }

    async fn throttled(&self) -> Vec<String> {
        let consumers = self.rig.handle.consumers(Some(self.queue.clone()), None, 10).await.unwrap();
        consumers.iter().filter(|it| it.is_throttled).map(|it| it.identity.name.clone()).collect()
    }

    /// Takes the deliveries that are due to a worker.
    async fn fetch(&mut self, index: usize) -> Vec<Delivery> {
        let worker = &mut self.workers[index];
        let has_session = matches!(worker.link, Link::Session | Link::Reconnecting);
        let consumer = Arc::new(Consumer {
            name: format!("worker-{index}"),
            peer: format!("192.0.2.1:{}", self.now),
            session: has_session.then_some(SessionId([index as u64, 1])),
            ..Consumer::default()
        });
        let free = worker.slots - u32::try_from(worker.running.len()).unwrap();
        let options = ConsumerOptions { consumer, ..consumer_options(free) };
        if worker.link == Link::Polling {
            if free == 0 {
                return Vec::new();
            }
            let (deliveries, guard) =
                self.rig.handle.receive(self.queue.clone(), options, async {}).await.unwrap();
            guard.keep();
            return deliveries;
        }
        let mut deliveries = Vec::new();
        if let Some(stream) = &mut worker.stream {
            // The reply to this call follows every earlier delivery.
            self.rig.depth(&self.queue).await;
            while let Some(batch) = tokio::task::unconstrained(stream.next()).now_or_never() {
                deliveries.extend(batch.unwrap().unwrap());
            }
        }
        let is_idle = worker.running.is_empty() && deliveries.is_empty();
        if worker.stream.is_none() || worker.link == Link::Reconnecting && is_idle {
            worker.stream = Some(self.rig.handle.subscribe(self.queue.clone(), options).await.unwrap());
        }
        deliveries
    }

    /// Runs for `ms`. The handler is given the index of the worker and the sequence of the message.
    async fn run(&mut self, ms: u64, handler: impl Fn(usize, u64) -> Job) {
        for _ in 0..ms / self.step {
            for index in 0..self.workers.len() {
                // Jobs that take no time make room for more within one step.
                for _ in 0..100 {
                    let deliveries = self.fetch(index).await;
                    let worker = &mut self.workers[index];
                    for Delivery { receipt, .. } in deliveries {
                        let job = handler(index, receipt.sequence.0);
                        let ms = match job {
                            Job::AckAfter(ms) | Job::FailAfter(ms) => ms,
                            Job::Snooze => 0,
                        };
                        worker.running.push((self.now + ms, receipt, job));
                        worker.calls += 1;
                    }
                    let ended: Vec<_> = worker.running.extract_if(.., |(end, ..)| *end <= self.now).collect();
                    if ended.is_empty() {
                        break;
                    }
                    let (acked, failed): (Vec<_>, Vec<_>) =
                        ended.into_iter().partition(|(.., job)| matches!(job, Job::AckAfter(_)));
                    let (snoozed, failed): (Vec<_>, Vec<_>) =
                        failed.into_iter().partition(|(.., job)| matches!(job, Job::Snooze));
                    for (jobs, settlement) in [
                        (acked, Settlement::Ack),
                        (failed, nack(Retry::Backoff)),
                        (snoozed, nack(Retry::Snooze(Millis::seconds(5)))),
                    ] {
                        let receipts: Vec<_> = jobs.into_iter().map(|(_, receipt, _)| Ok(receipt)).collect();
                        if !receipts.is_empty() {
                            let failures = self.rig.handle.settle(self.queue.clone(), receipts, settlement);
                            assert_eq!(failures.await, Ok(vec![]));
                        }
                    }
                }
            }
            tokio::time::advance(Duration::from_millis(self.step)).await;
            self.now += self.step;
        }
    }
}

fn attempts(max_attempts: u32) -> QueueSettings {
    QueueSettings { max_attempts, ..QueueSettings::default() }
}

fn without_backoff(settings: QueueSettings) -> QueueSettings {
    QueueSettings { retry_backoff: None, ..settings }
}

fn with_breaker(settings: QueueSettings) -> QueueSettings {
    QueueSettings { circuit_breaker: Some(CircuitBreaker::new(5)), ..settings }
}

/// The last of three workers fails everything at once, and the others need `ms` for a job.
fn one_broken(ms: u64) -> impl Fn(usize, u64) -> Job {
    move |worker, _| if worker == 2 { Job::FailAfter(0) } else { Job::AckAfter(ms) }
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_fails_everything_makes_no_dead_letters() {
    for link in [Link::Stream, Link::Session, Link::Reconnecting, Link::Polling] {
        for settings in [attempts(3), without_backoff(attempts(2))] {
            let mut farm = Farm::new(settings, link, &[4; 3]).await;
            farm.publish(400).await;
            farm.run(10_000, one_broken(100)).await;
            assert_eq!(farm.outcome().await, (400, 0), "{link:?}");
            assert!(farm.workers[2].calls < 20, "{link:?}: {} calls", farm.workers[2].calls);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn keyed_messages_survive_a_worker_that_fails_everything() {
    for ordering in [Ordering::Unordered, Ordering::ByKey] {
        let settings = QueueSettings { ordering, ..without_backoff(attempts(3)) };
        let mut farm = Farm::new(settings, Link::Session, &[1; 3]).await;
        let message = |number: u128| {
            let envelope = match ordering {
                Ordering::ByKey => {
                    Envelope { key: Some(OrderingKey::from(number % 7)), ..Envelope::default() }
                }
                _ => Envelope { fairness_key: Some(FairnessKey::from(number % 7)), ..Envelope::default() },
            };
            Content::new(&envelope, b"m")
        };
        farm.rig.handle.publish(farm.queue.clone(), (0..60).map(message).collect()).await.unwrap();
        farm.run(6000, one_broken(100)).await;
        assert_eq!(farm.outcome().await, (60, 0), "{ordering:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_waits_for_a_busy_worker_rather_than_die_at_the_only_free_one() {
    for link in [Link::Session, Link::Polling] {
        let mut farm = Farm::new(attempts(3), link, &[1; 3]).await;
        farm.step = 500;
        farm.publish(3).await;
        farm.run(45_000, one_broken(20_000)).await;
        assert_eq!(farm.outcome().await, (3, 0), "{link:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_goes_to_another_worker_although_it_is_the_turn_of_the_one_that_failed() {
    let mut farm = Farm::new(attempts(3), Link::Session, &[2; 2]).await;
    farm.publish(2).await;
    farm.run(2000, |worker, _| if worker == 0 { Job::FailAfter(200) } else { Job::AckAfter(500) }).await;
    farm.run(1000, |_, _| Job::AckAfter(0)).await;
    assert_eq!([farm.workers[0].calls, farm.workers[1].calls], [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_the_other_worker_snoozes_returns_to_the_worker_that_failed() {
    for ordering in [Ordering::Unordered, Ordering::Fifo] {
        let mut farm = Farm::new(QueueSettings { ordering, ..attempts(3) }, Link::Session, &[2; 2]).await;
        farm.publish(1).await;
        farm.run(100, |_, _| Job::FailAfter(0)).await;
        assert_eq!(farm.workers[0].calls, 1);
        farm.run(20_000, |worker, _| if worker == 0 { Job::AckAfter(0) } else { Job::Snooze }).await;
        assert_eq!(farm.outcome().await, (1, 0), "{ordering:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_throttled_worker_is_listed_and_recovers_by_itself() {
    let mut farm = Farm::new(attempts(3), Link::Session, &[4; 3]).await;
    farm.step = 1000;
    farm.publish(2000).await;
    farm.run(60_000, one_broken(1000)).await;
    assert_eq!(farm.throttled().await, ["worker-2"]);
    farm.run(15_000, |_, _| Job::AckAfter(1000)).await;
    assert_eq!((farm.throttled().await.len(), farm.workers[2].running.len()), (0, 4));
}

#[tokio::test(start_paused = true)]
async fn one_bad_message_slows_no_worker_down() {
    for link in [Link::Stream, Link::Session, Link::Polling] {
        let mut farm = Farm::new(without_backoff(attempts(3)), link, &[20; 2]).await;
        farm.publish(1).await;
        farm.run(500, |_, _| Job::FailAfter(0)).await;
        assert_eq!(farm.outcome().await, (0, 1), "{link:?}");
        farm.publish(40).await;
        farm.run(200, |_, _| HANG).await;
        assert_eq!([0, 1].map(|index| farm.workers[index].running.len()), [20; 2], "{link:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_waits_for_a_busy_worker_holds_up_no_other_message() {
    for ordering in [Ordering::Unordered, Ordering::ByKey] {
        let mut farm = Farm::new(QueueSettings { ordering, ..attempts(25) }, Link::Stream, &[1; 2]).await;
        let handler = |_, sequence| match sequence {
            1 => HANG,
            2 => Job::FailAfter(0),
            _ => Job::AckAfter(0),
        };
        farm.publish(2).await;
        farm.run(6000, handler).await;
        let reason = farm.rig.handle.explain(farm.queue.clone(), None).await.unwrap();
        assert!(reason.text.contains("are retries, which wait for a worker"), "{reason:?}");
        farm.publish(20).await;
        farm.run(500, handler).await;
        assert_eq!(farm.outcome().await, (20, 0), "{ordering:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_stops_failing_fills_its_slots_without_an_ack() {
    let mut farm = Farm::new(attempts(1), Link::Session, &[20; 2]).await;
    farm.publish(6).await;
    farm.run(100, |worker, _| if worker == 0 { Job::AckAfter(0) } else { Job::FailAfter(0) }).await;
    assert_eq!(farm.throttled().await, ["worker-1"]);
    farm.publish(40).await;
    farm.run(6000, |_, _| HANG).await;
    assert_eq!((farm.throttled().await.len(), farm.workers[1].running.len()), (0, 20));
}

#[tokio::test(start_paused = true)]
async fn failures_that_are_minutes_apart_are_no_streak() {
    let mut farm = Farm::new(attempts(1), Link::Session, &[1; 2]).await;
    let handler = |worker, _| if worker == 0 { HANG } else { Job::FailAfter(0) };
    farm.step = 1000;
    farm.publish(2).await;
    farm.run(120_000, handler).await;
    farm.publish(1).await;
    farm.run(1000, handler).await;
    assert_eq!((farm.workers[1].calls, farm.throttled().await.len()), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_fails_slowly_stays_throttled() {
    let mut farm = Farm::new(attempts(3), Link::Session, &[20; 2]).await;
    farm.step = 1000;
    farm.publish(500).await;
    farm.run(200_000, |worker, _| if worker == 0 { HANG } else { Job::FailAfter(10_000) }).await;
    assert!(farm.workers[1].calls < 60, "{} calls", farm.workers[1].calls);
}

#[tokio::test(start_paused = true)]
async fn nobody_is_throttled_if_all_workers_fail_or_there_is_only_one() {
    for link in [Link::Session, Link::Polling] {
        for slots in [&[4][..], &[4; 3]] {
            let mut farm = Farm::new(without_backoff(attempts(3)), link, slots).await;
            farm.publish(100).await;
            farm.run(300, |_, _| Job::FailAfter(0)).await;
            assert_eq!(farm.outcome().await, (0, 100), "{link:?}, {slots:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn bad_messages_end_as_dead_letters_and_hardly_slow_down_the_good_ones() {
    let mut farm = Farm::new(without_backoff(attempts(3)), Link::Session, &[4; 3]).await;
    farm.step = 10;
    farm.publish(400).await;
    // Without any throttle this takes 4.7 s.
    farm.run(5500, |_, sequence| if sequence % 5 == 0 { Job::FailAfter(100) } else { Job::AckAfter(100) })
        .await;
    assert_eq!(farm.outcome().await, (320, 80));
}

#[tokio::test(start_paused = true)]
async fn a_retry_does_not_wait_for_ever_for_a_worker_that_hangs() {
    let mut farm = Farm::new(without_backoff(attempts(3)), Link::Session, &[1; 2]).await;
    farm.step = 1000;
    farm.publish(2).await;
    farm.run(42_000, |worker, _| if worker == 0 { HANG } else { Job::FailAfter(0) }).await;
    assert_eq!(farm.outcome().await, (0, 1));
}

#[tokio::test(start_paused = true)]
async fn a_throttled_worker_does_not_wait_for_a_job_that_hangs() {
    let mut farm = Farm::new(attempts(3), Link::Session, &[1, 4]).await;
    farm.publish(3).await;
    farm.run(100, |worker, _| if worker == 0 { HANG } else { Job::FailAfter(0) }).await;
    assert_eq!(farm.throttled().await, ["worker-1"]);
    farm.publish(20).await;
    farm.run(500, |_, sequence| if sequence == 4 { HANG } else { Job::AckAfter(0) }).await;
    assert_eq!(farm.outcome().await, (19, 0));
}

#[tokio::test(start_paused = true)]
async fn an_open_circuit_calls_the_failing_service_once_a_second() {
    let mut farm = Farm::new(with_breaker(attempts(3)), Link::Session, &[8]).await;
    farm.publish(1000).await;
    farm.run(3000, |_, _| Job::FailAfter(0)).await;
    let calls = farm.workers[0].calls;
    farm.run(10_000, |_, _| Job::FailAfter(0)).await;
    assert_eq!(farm.workers[0].calls - calls, 10);
}

#[tokio::test(start_paused = true)]
async fn a_probe_that_hangs_is_followed_by_another() {
    let mut farm = Farm::new(with_breaker(attempts(3)), Link::Session, &[5]).await;
    farm.publish(105).await;
    farm.run(100, |_, _| Job::FailAfter(0)).await;
    farm.run(4500, |_, _| HANG).await;
    let record = farm.view().await.record;
    assert_eq!(record.circuit.state(CircuitBreaker::new(5), record.created_at), CircuitState::HalfOpen);
    assert_eq!(farm.workers[0].running.len(), 1);
    farm.run(1000, |_, _| Job::AckAfter(0)).await;
    assert_eq!(farm.outcome().await, (104, 0));
}

#[tokio::test(start_paused = true)]
async fn an_outage_makes_no_dead_letters_however_few_the_messages_and_attempts() {
    for messages in [1, 4, 40] {
        for settings in [attempts(1), attempts(3), without_backoff(attempts(2))] {
            let mut farm = Farm::new(with_breaker(settings), Link::Session, &[8; 2]).await;
            farm.step = 1000;
            farm.publish(10).await;
            farm.run(1000, |_, _| Job::AckAfter(0)).await;
            farm.publish(messages).await;
            // The first calls take until after the outage to fail.
            farm.run(1000, |_, sequence| Job::FailAfter(if sequence % 4 == 0 { 65_000 } else { 0 })).await;
            farm.run(60_000, |_, _| Job::FailAfter(0)).await;
            let calls: u64 = farm.workers.iter().map(|worker| worker.calls).sum();
            assert!(calls < 120, "{messages} messages: {calls} calls");
            farm.run(20_000, |_, _| Job::AckAfter(0)).await;
            assert_eq!(farm.outcome().await, (10 + messages as u64, 0), "{messages} messages");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_of_bad_messages_opens_the_circuit_once() {
    let mut farm = Farm::new(with_breaker(attempts(3)), Link::Session, &[50]).await;
    let handler = |_, sequence| if sequence <= 1000 { Job::FailAfter(0) } else { Job::AckAfter(0) };
    farm.step = 1000;
    farm.publish(1100).await;
    while farm.outcome().await.0 < 100 {
        assert!(farm.now < 2_000_000, "the good messages are stuck");
        farm.run(1000, handler).await;
    }
    // Later messages do not wait for the bad ones, and show that those are at fault.
    for acked in 101..=120 {
        farm.publish(1).await;
        farm.run(1000, handler).await;
        assert_eq!(farm.outcome().await.0, acked);
    }
    assert_eq!((farm.outcome().await.1, farm.view().await.activity.circuit_openings), (1000, 1));
}

#[tokio::test(start_paused = true)]
async fn bad_messages_alone_become_dead_letters_after_max_open() {
    for messages in [1, 30] {
        let circuit_breaker =
            Some(CircuitBreaker { max_open: Millis::seconds(20), ..CircuitBreaker::new(5) });
        let mut farm = Farm::new(QueueSettings { circuit_breaker, ..attempts(3) }, Link::Session, &[8]).await;
        farm.step = 1000;
        farm.publish(messages).await;
        farm.run(20_000, |_, _| Job::FailAfter(0)).await;
        assert_eq!(farm.outcome().await, (0, 0));
        farm.run(10_000, |_, _| Job::FailAfter(0)).await;
        assert_eq!(farm.outcome().await, (0, messages as u64));
    }
}

#[tokio::test(start_paused = true)]
async fn a_few_bad_messages_among_good_ones_become_dead_letters_and_open_no_circuit() {
    let mut farm = Farm::new(with_breaker(attempts(3)), Link::Session, &[8]).await;
    farm.step = 1000;
    for _ in 0..30 {
        farm.publish(20).await;
        let is_bad = |sequence| sequence < 200 && sequence % 10 == 0;
        farm.run(1000, |_, sequence| if is_bad(sequence) { Job::FailAfter(0) } else { Job::AckAfter(0) })
            .await;
    }
    assert_eq!((farm.outcome().await, farm.view().await.activity.circuit_openings), ((581, 19), 0));
}

#[tokio::test(start_paused = true)]
async fn a_bad_message_becomes_a_dead_letter_beside_jobs_that_outlast_its_backoff() {
    let mut farm = Farm::new(with_breaker(attempts(2)), Link::Session, &[8]).await;
    farm.step = 500;
    for _ in 0..30 {
        farm.publish(1).await;
        farm.run(1000, |_, sequence| if sequence == 1 { Job::FailAfter(0) } else { Job::AckAfter(5000) })
            .await;
    }
    assert_eq!(farm.outcome().await.1, 1);
}

#[tokio::test(start_paused = true)]
async fn jobs_that_do_not_need_the_broken_service_do_not_make_dead_letters_of_the_others() {
    let mut farm = Farm::new(with_breaker(attempts(3)), Link::Polling, &[1]).await;
    farm.step = 1000;
    farm.publish(100).await;
    farm.run(300_000, |_, sequence| if sequence % 20 == 0 { Job::AckAfter(0) } else { Job::FailAfter(0) })
        .await;
    assert_eq!(farm.outcome().await, (5, 0));
    farm.run(100_000, |_, _| Job::AckAfter(0)).await;
    assert_eq!(farm.outcome().await, (100, 0));
}

/// Without a throttle it would keep getting all messages, and use up their attempts.
#[tokio::test]
async fn a_consumer_that_hangs_uses_up_few_attempts() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings { retry_backoff: None, ..QueueSettings::default() }).await;
    rig.publish(&queue, &["m"; 50]).await;
    let lease_duration = Some(Millis::seconds(1));
    let mut hung = rig
        .handle
        .subscribe(queue.clone(), ConsumerOptions { lease_duration, ..consumer_options(50) })
        .await
        .unwrap();
    assert_eq!(next(&mut hung, 50).await, pairs(&["m"; 50], 1));
    rig.wait_for_depth(&queue, (50, 0)).await;
    // The hung consumer may be dead without its transport having noticed yet.
    let mut healthy = rig.handle.subscribe(queue.clone(), consumer_options(50)).await.unwrap();
    assert_eq!(next(&mut healthy, 50).await, pairs(&["m"; 50], 2), "all go to the healthy consumer");
    drop((hung, healthy));
    rig.stop().await;
}

/// It is the only consumer, so a pause would stall the queue.
#[tokio::test]
async fn a_consumer_that_acks_late_gets_the_next_message_immediately() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings { retry_backoff: None, ..QueueSettings::default() }).await;
    rig.publish(&queue, &["a", "b"]).await;
    let lease_duration = Some(Millis::seconds(1));
    let mut slow = rig
        .handle
        .subscribe(queue.clone(), ConsumerOptions { lease_duration, ..consumer_options(1) })
        .await
        .unwrap();
    let first = slow.next().await.unwrap().unwrap();
    assert!(slow.next().now_or_never().is_none(), "polling again marks the first batch as sent");
    rig.wait_for_depth(&queue, (2, 0)).await;
    assert_eq!(rig.settle(&queue, first[0].receipt, Settlement::Ack).await, None);
    assert_eq!(rig.depth(&queue).await.leased, 1, "the late ack must end the pause");
    assert_eq!(next(&mut slow, 1).await, pairs(&["b"], 1));
    rig.stop().await;
}
