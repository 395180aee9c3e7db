//! Rate limits, fairness keys, circuit breakers and schedules, on a clock that only the test moves.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use bbq_types::{
    CircuitBreaker, FairnessKey, IdClaim, MessageId, PublisherId, RateLimit, RetryBackoff, ScheduleName,
};
use prost::Message as _;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

/// A message whose body names its key. Key 0 stands for none.
fn keyed(key: u8, envelope: Envelope) -> Content {
    let fairness_key = (key > 0).then(|| FairnessKey::from(u128::from(key)));
    Content::new(&Envelope { fairness_key, ..envelope }, &[key])
}

fn key_of(delivery: &Delivery) -> u8 {
    delivery.message.content.message()[0]
}

impl Paging {
    async fn publish_keys(&self, queue: &QueueName, keys: impl IntoIterator<Item = u8>) {
        let messages = keys.into_iter().map(|key| keyed(key, Envelope::default())).collect();
        self.rig.handle.publish(queue.clone(), messages).await.unwrap();
    }

    /// Receives and acks `count` messages, one call each, and returns their keys.
    async fn receive_keys(&self, queue: &QueueName, count: usize) -> Vec<u8> {
        let mut keys = Vec::new();
        for _ in 0..count {
            let deliveries = self.rig.receive(queue, 1).await;
            keys.push(key_of(deliveries.first().expect("a ready message")));
            self.settle_all(queue, &deliveries, Settlement::Ack).await;
        }
        keys
    }

    async fn explain(&self, queue: &QueueName) -> Explanation {
        self.rig.handle.explain(queue.clone(), None).await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn a_rate_limit_wakes_a_waiting_stream_and_survives_a_restart() {
    let mut test = Paging::new(THRESHOLD);
    let rate_limit = Some(RateLimit { messages: 1, period: Millis::seconds(10), burst: 3 });
    let queue = test.rig.create(QueueSettings { rate_limit, ..QueueSettings::default() }).await;
    test.publish_keys(&queue, [0; 10]).await;
    let mut stream = test.rig.subscribe(&queue, 100).await;
    assert_eq!(test.consume((&queue, &mut stream), 3, &Settlement::Ack).await, [1, 2, 3]);
    advance(9_999).await;
    assert!(test.explain(&queue).await.text.contains("delivering its 7 ready messages"));
    advance(1).await;
    assert_eq!(test.consume((&queue, &mut stream), 1, &Settlement::Ack).await, [4]);
    test.restart(1000).await;
    assert!(test.rig.receive(&queue, 10).await.is_empty());
    advance(9000).await;
    assert_eq!(test.rig.receive(&queue, 10).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_new_key_overtakes_a_backlog_that_is_on_disk() {
    let mut test = Paging::new(THRESHOLD);
    let queue = test.rig.create(QueueSettings::default()).await;
    for _ in 0..20 {
        test.publish_keys(&queue, [1; 1000]).await;
    }
    test.publish_keys(&queue, [2, 2, 3]).await;
    let view = test.wait_until(&queue, |view| view.footprint.pageable <= 2 * THRESHOLD).await;
    assert_eq!((view.depth.ready, view.waiting_keys), (20_003, 3));
    test.restart(0).await;
    let mut first = test.receive_keys(&queue, 6).await;
    first.sort_unstable();
    assert_eq!(first, [1, 1, 1, 2, 2, 3]);
    let mut stream = test.rig.subscribe(&queue, 500).await;
    assert_eq!(
        test.consume((&queue, &mut stream), 19_997, &Settlement::Ack).await,
        Vec::from_iter(4..=20_000)
    );
}

#[tokio::test(start_paused = true)]
async fn delayed_messages_take_turns_too() {
    for is_on_disk in [false, true] {
        let mut test = Paging::new(THRESHOLD);
        let queue =
            test.rig.create(QueueSettings { delay: Millis::seconds(5), ..QueueSettings::default() }).await;
        test.publish_keys(&queue, [1; 500].into_iter().chain([2])).await;
        if is_on_disk {
            // A clean stop takes a checkpoint.
            test.rig.stop().await;
            test.rig = Rig::on_paused_clock(&test.disk, test.directory.path(), &test.settings, test.started);
        }
        advance(6000).await;
        assert!(test.receive_keys(&queue, 4).await.contains(&2), "on disk: {is_on_disk}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_delayed_key_waits_for_earlier_messages_without_a_key_but_not_for_another_keys_backlog() {
    let test = Paging::new(THRESHOLD);
    let queue =
        test.rig.create(QueueSettings { delay: Millis::seconds(5), ..QueueSettings::default() }).await;
    test.publish_keys(&queue, [&[1; 250][..], &[0; 3], &[1; 250], &[2]].concat()).await;
    advance(6000).await;
    assert!(test.receive_keys(&queue, 10).await.contains(&2));
}

#[tokio::test(start_paused = true)]
async fn a_key_at_its_limit_holds_up_no_other_and_a_late_extension_cannot_exceed_it() {
    let test = Paging::new(THRESHOLD);
    let max_in_flight_per_key = NonZeroU32::new(2);
    let queue = test.rig.create(QueueSettings { max_in_flight_per_key, ..QueueSettings::default() }).await;
    test.publish_keys(&queue, [1, 1, 1, 1, 1, 2, 0, 0, 0]).await;
    let held = test.rig.receive(&queue, 100).await;
    let mut keys: Vec<_> = held.iter().map(key_of).collect();
    keys.sort_unstable();
    assert_eq!(keys, [0, 0, 0, 1, 1, 2]);
    advance(30_000).await;
    let later = test.rig.receive(&queue, 100).await;
    assert_eq!(later.iter().map(key_of).collect::<Vec<_>>(), [1, 1]);
    let lapsed = held.iter().find(|delivery| key_of(delivery) == 1).unwrap().receipt;
    assert_eq!(
        test.rig.settle(&queue, lapsed, Settlement::Extend(None)).await,
        Some(ReceiptFailure::Expired)
    );
}

/// Keys, priorities, delays, failures and restarts at random, under settings drawn at random.
#[tokio::test(start_paused = true)]
async fn random_work_under_flow_control_keeps_every_limit_and_loses_nothing() {
    for seed in 0..scaled(4, 12) {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut test = Paging::with(BrokerSettings {
            paging_threshold_bytes: [0, 20_000, THRESHOLD][random.random_range(0..3_usize)],
            paging_target_bytes_min: [8_000, THRESHOLD][random.random_range(0..2_usize)],
            ..BrokerSettings::default()
        });
        let settings = QueueSettings {
            max_attempts: 0,
            lease_duration: Some(Millis::seconds(3600)),
            retry_backoff: random
                .random_bool(0.5)
                .then_some(RetryBackoff { max: Millis::seconds(2), ..RetryBackoff::DEFAULT }),
            delay: Millis([0, 0, 700][random.random_range(0..3_usize)]),
            max_in_flight_per_key: NonZeroU32::new(random.random_range(0..4_u32)),
            rate_limit: random.random_bool(0.5).then(|| RateLimit {
                messages: 40,
                period: Millis::seconds(1),
                burst: random.random_range(5..30_u32),
            }),
            circuit_breaker: random
                .random_bool(0.5)
                .then(|| CircuitBreaker::new(random.random_range(1..4_u32))),
            ..QueueSettings::default()
        };
        let queue = test.rig.create(settings.clone()).await;
        let mut unacked = BTreeSet::new();
        let mut held = Vec::<Delivery>::new();
        let mut delivered = 0_u128;
        for step in 0.. {
            assert!(step < 3000, "seed {seed}: {} messages are stuck", unacked.len());
            if step < 60 && random.random_range(0..6_u8) == 0 {
                let priority = Priority::new(random.random_range(0..2_u32)).unwrap();
                let delay = Millis([0, 0, 900][random.random_range(0..3_usize)]);
                let count = random.random_range(1..70_u64);
                let keys = (0..count)
                    .map(|_| if random.random_bool(0.5) { 1 } else { random.random_range(0..6_u8) });
                let messages =
                    keys.map(|key| keyed(key, Envelope { priority, delay, ..Envelope::default() })).collect();
                let first = test.rig.handle.publish(queue.clone(), messages).await.unwrap().first.0;
                unacked.extend(first..first + count);
            } else if step > 60 && unacked.is_empty() {
                break;
            }
            let received = test.rig.receive(&queue, random.random_range(1..30_u32)).await;
            delivered += received.len() as u128;
            held.extend(received);
            let mut per_key = BTreeMap::<_, u32>::new();
            held.iter()
                .filter(|it| key_of(it) > 0)
                .for_each(|it| *per_key.entry(key_of(it)).or_default() += 1);
            let limit = settings.max_in_flight_per_key.map_or(u32::MAX, NonZeroU32::get);
            assert!(per_key.values().all(|&count| count <= limit), "seed {seed}: {per_key:?}");
            let allowed =
                settings.rate_limit.map(|it| u128::from(it.burst) + test.started.elapsed().as_millis() / 25);
            assert!(
                allowed.is_none_or(|allowed| delivered <= allowed),
                "seed {seed}: {delivered} of {allowed:?}"
            );
            let settled: Vec<_> = held.extract_if(.., |_| random.random_range(0..4_u8) > 0).collect();
            if step < 80 && random.random_range(0..3_u8) == 0 {
                test.settle_all(&queue, &settled, nack(Retry::Backoff)).await;
            } else {
                assert!(
                    settled.iter().all(|it| unacked.remove(&it.receipt.sequence.0)),
                    "seed {seed}: doubled"
                );
                test.settle_all(&queue, &settled, Settlement::Ack).await;
            }
            if step % 40 == 39 && step < 100 {
                test.restart(0).await;
            }
            advance(random.random_range(0..600_u64)).await;
        }
        let view = test.rig.handle.show(queue).await.unwrap();
        assert_eq!(
            (view.depth.messages(), view.waiting_keys, view.footprint.pages),
            (0, 0, 0),
            "seed {seed}"
        );
        test.rig.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_makes_no_dead_letters_and_one_ack_restores_full_speed() {
    let mut test = Paging::new(THRESHOLD);
    let circuit_breaker = Some(CircuitBreaker::new(5));
    let queue =
        test.rig.create(QueueSettings { max_attempts: 1, circuit_breaker, ..QueueSettings::default() }).await;
    test.publish_keys(&queue, [0; 50]).await;
    test.settle_all(&queue, &test.rig.receive(&queue, 8).await, nack(Retry::Backoff)).await;
    for second in 0..120 {
        advance(1000).await;
        let probes = test.rig.receive(&queue, 8).await;
        assert_eq!((probes.len(), test.rig.receive(&queue, 8).await.len()), (1, 0));
        test.settle_all(&queue, &probes, nack(Retry::Backoff)).await;
        if second == 60 {
            test.restart(0).await;
        }
    }
    advance(2000).await;
    test.receive_keys(&queue, 1).await;
    test.fill_slots(&queue, 49).await;
}

#[tokio::test(start_paused = true)]
async fn a_pause_does_not_use_up_the_time_that_a_circuit_stays_open() {
    let test = Paging::new(THRESHOLD);
    let circuit_breaker = Some(CircuitBreaker { max_open: Millis::seconds(100), ..CircuitBreaker::new(1) });
    let queue = test.rig.create(QueueSettings { circuit_breaker, ..QueueSettings::default() }).await;
    test.publish_keys(&queue, [0; 3]).await;
    test.settle_all(&queue, &test.rig.receive(&queue, 1).await, nack(Retry::Backoff)).await;
    for paused in [true, false] {
        advance(60_000).await;
        let patch =
            Patch::new(vec![SettingsField::Paused], QueueSettings { paused, ..QueueSettings::default() });
        test.rig.handle.update(queue.clone(), patch).await.unwrap();
    }
    advance(1000).await;
    assert_eq!(test.rig.receive(&queue, 8).await.len(), 1, "only a probe");
}

/// A worker that polls is no consumer between its calls, and another one would not help.
#[tokio::test(start_paused = true)]
async fn explain_names_the_limit_that_holds_back_a_polled_queue() {
    let limit = RateLimit { messages: 1, period: Millis::seconds(10), burst: 1 };
    let max_in_flight_per_key = NonZeroU32::new(1);
    for (settings, expected) in [
        (QueueSettings { rate_limit: Some(limit), ..QueueSettings::default() }, BlockedReason::RateLimit),
        (QueueSettings { max_in_flight_per_key, ..QueueSettings::default() }, BlockedReason::KeyLimit),
        (
            QueueSettings { max_in_flight: NonZeroU32::new(1), ..QueueSettings::default() },
            BlockedReason::QueueInFlightLimit,
        ),
    ] {
        let test = Paging::new(THRESHOLD);
        let queue = test.rig.create(settings).await;
        test.publish_keys(&queue, [1; 3]).await;
        assert_eq!(test.explain(&queue).await.reason, BlockedReason::NoConsumer);
        assert_eq!(test.rig.receive(&queue, 8).await.len(), 1);
        assert_eq!(test.explain(&queue).await.reason, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn explain_names_failures_and_an_open_circuit_rather_than_busy_workers() {
    let test = Paging::new(THRESHOLD);
    let circuit_breaker = Some(CircuitBreaker::new(5));
    let queue = test.rig.create(QueueSettings { circuit_breaker, ..QueueSettings::default() }).await;
    test.publish_keys(&queue, [0; 20]).await;
    let mut stream = test.rig.subscribe(&queue, 1).await;
    test.consume((&queue, &mut stream), 3, &nack(Retry::Backoff)).await;
    assert_eq!(test.explain(&queue).await.reason, BlockedReason::Failing);
    test.consume((&queue, &mut stream), 2, &nack(Retry::Backoff)).await;
    let explained = test.explain(&queue).await;
    assert_eq!(explained.reason, BlockedReason::CircuitOpen);
    assert!(!explained.advice.contains("No worker is connected"), "{explained:?}");
}

#[tokio::test(start_paused = true)]
async fn a_late_nack_is_not_the_failure_of_a_second_message() {
    let test = Paging::new(THRESHOLD);
    let circuit_breaker = Some(CircuitBreaker::new(2));
    let queue = test.rig.create(QueueSettings { circuit_breaker, ..QueueSettings::default() }).await;
    test.publish_keys(&queue, [0]).await;
    let held = test.rig.receive(&queue, 1).await;
    advance(30_000).await;
    test.settle_all(&queue, &held, nack(Retry::Backoff)).await;
    let circuit = test.rig.handle.show(queue).await.unwrap().record.circuit;
    assert_eq!((circuit.failures, circuit.open), (1, None));
}

/// Creates a schedule that fires every minute.
async fn every_minute(test: &Paging, queue: &QueueName, missed: MissedPolicy) -> ScheduleName {
    let name: ScheduleName = "tick".parse().unwrap();
    let spec = ScheduleSpec { missed, ..schedule_spec("* * * * *", queue) };
    let schedule =
        test.rig.handle.put_schedule(name.clone(), spec, String::new(), None, RunMode::Real).await.unwrap();
    // The test's clock starts 40 s into a minute.
    assert_eq!(schedule.next_run.unwrap().0 - schedule.created_at.0, 20_000);
    name
}

#[tokio::test(start_paused = true)]
async fn each_time_fires_once_through_restarts_and_missed_times_follow_the_policy() {
    for (missed, fired, skipped) in [(MissedPolicy::FireOnce, 3, 2), (MissedPolicy::Skip, 2, 3)] {
        let mut test = Paging::new(THRESHOLD);
        let queue = test.rig.create(QueueSettings::default()).await;
        let name = every_minute(&test, &queue, missed).await;
        for (downtime_ms, ready) in [(19_999, 0), (1, 1), (0, 1), (69_000, 2), (200_000, fired)] {
            test.restart(downtime_ms).await;
            assert_eq!(test.rig.depth(&queue).await.ready, ready);
        }
        let schedule = test.rig.handle.schedule(name).await.unwrap();
        assert_eq!((schedule.fired, schedule.skipped), (fired, skipped));
        let message = test.rig.receive(&queue, 1).await[0].message.content.message();
        assert_eq!(attribute(&message, "bbq-scheduled-at").as_deref(), Some("2026-05-28T20:27:00Z"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_schedule_whose_queue_is_full_or_gone_says_so_and_fires_later() {
    let test = Paging::new(THRESHOLD);
    let queue = test.rig.create(QueueSettings { max_messages: 1, ..QueueSettings::default() }).await;
    test.publish_keys(&queue, [0]).await;
    let name = every_minute(&test, &queue, MissedPolicy::FireOnce).await;
    let problem = async || test.rig.handle.schedule(name.clone()).await.unwrap().problem;
    advance(20_000).await;
    assert!(problem().await.contains("max_messages"));
    assert_eq!(test.explain(&queue).await.reason, BlockedReason::Full);
    test.rig.handle.delete(queue.clone()).await.unwrap();
    assert!(problem().await.contains("does not exist"));
    test.rig.create(QueueSettings::default()).await;
    advance(30_000).await;
    assert_eq!((problem().await.as_str(), test.rig.depth(&queue).await.ready), ("", 1));
}

#[tokio::test(start_paused = true)]
async fn overdue_times_that_a_pause_or_new_times_drop_are_counted() {
    let changes: [fn(&mut ScheduleSpec); 2] = [|spec| spec.paused = true, |spec| spec.cron = "@daily".into()];
    for change in changes {
        let test = Paging::new(THRESHOLD);
        let queue = test.rig.create(QueueSettings { max_messages: 1, ..QueueSettings::default() }).await;
        test.publish_keys(&queue, [0]).await;
        let name = every_minute(&test, &queue, MissedPolicy::FireOnce).await;
        advance(150_000).await;
        let old = test.rig.handle.schedule(name.clone()).await.unwrap().spec;
        let mut spec = old.clone();
        change(&mut spec);
        let changed =
            test.rig.handle.put_schedule(name, spec, String::new(), Some(old), RunMode::Real).await.unwrap();
        assert_eq!((changed.fired, changed.skipped), (0, 3));
    }
}

/// Creates or changes the schedule "tick", whose runs have `id` and an attribute "version".
async fn put_version(test: &Paging, queue: &QueueName, id: &str, version: u8) {
    let name: ScheduleName = "tick".parse().unwrap();
    let attributes = [("version".to_owned(), version.to_string())].into();
    let encoded = bbq_api::proto::Message { id: id.into(), attributes, ..Default::default() }.encode_to_vec();
    let id = MessageId { hash: 1.into(), publisher: PublisherId::default(), claim: IdClaim::Keep };
    let message = Content::new(&Envelope { id: Some(id), ..Envelope::default() }, &encoded);
    let spec = ScheduleSpec { message, ..schedule_spec("27 20 * * *", queue) };
    let old = test.rig.handle.schedule(name.clone()).await.ok().map(|old| old.spec);
    test.rig.handle.put_schedule(name, spec, String::new(), old, RunMode::Real).await.unwrap();
}

/// Waits until the schedule "tick" has handled its due time and any outdated run. The clock does not move.
///
/// A schedule first looks up its id, and other calls overtake it if that needs a read from disk.
async fn wait_for_schedule(test: &Paging) {
    loop {
        let schedule = test.rig.handle.schedule("tick".parse().unwrap()).await.unwrap();
        let now = paused_wall_us(test.started) / 1000;
        let is_due = schedule.next_run.is_some_and(|at| at.0 <= now);
        if !is_due && schedule.outdated_before.is_none() {
            return;
        }
        assert!(!test.clock_holder.1.is_finished(), "the schedule was not visited");
    }
}

#[tokio::test(start_paused = true)]
async fn a_daily_run_that_hangs_is_in_the_metrics_after_a_restart_and_until_it_ends() {
    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    async fn until_overrun_is(test: &Paging, queue: &QueueName, expected: Option<&str>) {
        let metrics = test.rig.handle.queue_metrics();
        let series = format!("bbq_schedule_overrun_times{{schedule=\"tick\",queue=\"{queue}\"}} ");
        while metrics.text().lines().find_map(|line| line.strip_prefix(&series)) != expected {
            assert!(!test.clock_holder.1.is_finished(), "the overrun is not {expected:?}");
            advance(100).await;
            test.rig.depth(queue).await;
        }
    }

    let mut test = Paging::new(THRESHOLD);
    let queue = test.rig.create(QueueSettings::default()).await;
    put_version(&test, &queue, "run", 1).await;
    // The first time fires, and the two after it are skipped. The last restart comes between two times.
    for (downtime_ms, overrun) in
        [(20_000, None), (DAY_MS, Some("1")), (DAY_MS, Some("2")), (1000, Some("2"))]
    {
        test.restart(downtime_ms).await;
        wait_for_schedule(&test).await;
        until_overrun_is(&test, &queue, overrun).await;
    }
    let run = test.rig.receive(&queue, 1).await;
    test.rig.settle(&queue, run[0].receipt, Settlement::Ack).await;
    until_overrun_is(&test, &queue, None).await;
}

#[tokio::test(start_paused = true)]
async fn a_changed_message_replaces_a_failing_run_but_does_not_repeat_one_that_succeeds() {
    let mut test = Paging::new(THRESHOLD);
    let queue = test.rig.create(QueueSettings::default()).await;
    let next_run = async |test: &Paging, version: &str| {
        wait_for_schedule(test).await;
        let run = test.rig.receive(&queue, 1).await;
        let message = run[0].message.content.message();
        assert_eq!(attribute(&message, "version").as_deref(), Some(version));
        assert_eq!(attribute(&message, "bbq-scheduled-at").as_deref(), Some("2026-05-28T20:27:00Z"));
        run
    };
    let back_off = || nack(Retry::After(Millis::seconds(3600)));
    put_version(&test, &queue, "sync", 1).await;
    advance(21_000).await;
    let run = next_run(&test, "1").await;

    test.rig.settle(&queue, run[0].receipt, back_off()).await;
    put_version(&test, &queue, "sync", 2).await;
    advance(1000).await;
    let run = next_run(&test, "2").await;

    // This change comes during an attempt, which fails after a restart.
    put_version(&test, &queue, "sync", 3).await;
    test.restart(1000).await;
    test.rig.settle(&queue, run[0].receipt, back_off()).await;
    advance(1000).await;
    let run = next_run(&test, "3").await;

    put_version(&test, &queue, "sync", 4).await;
    advance(1000).await;
    test.rig.settle(&queue, run[0].receipt, Settlement::Ack).await;
    advance(1000).await;
    wait_for_schedule(&test).await;
    assert_eq!(test.rig.depth(&queue).await.messages(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_schedule_that_is_created_again_replaces_only_a_run_that_is_named_after_it() {
    for (id, version) in [("schedule:tick", "2"), ("sync", "1")] {
        let test = Paging::new(THRESHOLD);
        let queue = test.rig.create(QueueSettings::default()).await;
        put_version(&test, &queue, id, 1).await;
        advance(21_000).await;
        wait_for_schedule(&test).await;
        assert_eq!(test.rig.depth(&queue).await.messages(), 1);
        test.rig.handle.delete_schedule("tick".parse().unwrap(), queue.clone()).await.unwrap();
        put_version(&test, &queue, id, 2).await;
        advance(1000).await;
        wait_for_schedule(&test).await;
        let run = test.rig.receive(&queue, 1).await;
        assert_eq!(attribute(&run[0].message.content.message(), "version").as_deref(), Some(version));
    }
}

#[tokio::test(start_paused = true)]
async fn the_histograms_measure_waits_without_backoffs_and_attempts_until_their_settlement() {
    let test = Paging::new(THRESHOLD);
    let queue = test.rig.create(QueueSettings::default()).await;
    test.publish_keys(&queue, [0]).await;
    advance(2000).await;
    let first = test.rig.receive(&queue, 1).await;
    advance(500).await;
    test.rig.settle(&queue, first[0].receipt, nack(Retry::After(Millis::seconds(60)))).await;
    advance(65_000).await;
    let second = test.rig.receive(&queue, 1).await;
    advance(200).await;
    test.rig.settle(&queue, second[0].receipt, Settlement::Ack).await;

    let metrics = test.rig.handle.queue_metrics();
    while !metrics.text().contains(&format!("bbq_queue_acked_total{{queue=\"{queue}\"}} 1")) {
        assert!(!test.clock_holder.1.is_finished(), "the metrics were not refreshed");
        advance(1000).await;
        test.rig.depth(&queue).await;
    }
    let text = metrics.text();
    for (name, bounds) in [("wait", ["1", "2.5", "10"]), ("processing", ["0.1", "0.25", "1"])] {
        for (count, bound) in bounds.into_iter().enumerate() {
            let line =
                format!("bbq_queue_{name}_seconds_bucket{{queue=\"{queue}\",le=\"{bound}\"}} {count}\n");
            assert!(text.contains(&line), "{line} is not in\n{text}");
        }
    }
}
