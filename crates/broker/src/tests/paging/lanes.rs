//! More fairness keys than there are lanes, under the limits of a server with 256 MiB.

use std::num::NonZeroU32;

use bbq_engine::OWN_LANES_MAX;
use bbq_types::MemoryBudget;

use super::*;

fn small_server() -> Paging {
    let mut settings = BrokerSettings::default();
    settings.fit(MemoryBudget::new(256 << 20));
    Paging::with(settings)
}

impl Paging {
    /// Publishes one message for each of `keys`.
    async fn publish_with_keys(&self, queue: &QueueName, keys: impl Iterator<Item = u128>, delay: Millis) {
        let message = |key: u128| {
            let envelope = Envelope { fairness_key: Some((1000 + key).into()), delay, ..Envelope::default() };
            Content::new(&envelope, b"m")
        };
        for messages in keys.map(message).collect::<Vec<_>>().chunks(5000) {
            self.rig.handle.publish(queue.clone(), messages.to_vec()).await.unwrap();
        }
    }

    /// Checks that the waiting messages take a bounded number of lanes, and leave memory.
    async fn check_bounds(&self, queue: &QueueName) -> Depth {
        let threshold = self.settings.paging_threshold_bytes;
        let view = self.wait_until(queue, |view| view.footprint.pageable <= threshold).await;
        // Ready and delayed messages have separate limits.
        let limits =
            u64::from(view.depth.ready > 0) + u64::from(view.depth.scheduled + view.depth.retrying > 0);
        assert!(view.waiting_keys <= limits * OWN_LANES_MAX as u64, "{} lanes", view.waiting_keys);
        assert!(view.footprint.total() < threshold + (1 << 20), "{:?}", view.footprint);
        view.depth
    }
}

#[tokio::test(start_paused = true)]
async fn many_light_keys_fill_every_slot_also_after_a_restart_and_under_a_limit_per_key() {
    const SLOTS: usize = 200;
    let mut test = small_server();
    let queue = test.rig.create(QueueSettings::default()).await;
    test.publish_with_keys(&queue, (0..100_000).map(|number| number / 4), Millis(0)).await;
    for max_in_flight_per_key in [None, NonZeroU32::new(1)] {
        let settings = QueueSettings { max_in_flight_per_key, ..QueueSettings::default() };
        let patch = Patch::new(vec![SettingsField::MaxInFlightPerKey], settings);
        test.rig.handle.update(queue.clone(), patch).await.unwrap();
        for round in 0..20 {
            if round == 10 {
                test.restart(0).await;
            }
            let held = test.fill_slots(&queue, SLOTS).await;
            if max_in_flight_per_key.is_some() {
                let keys: BTreeSet<_> = held.iter().map(|it| it.message.content.fairness_key()).collect();
                assert_eq!(keys.len(), SLOTS, "round {round}");
            }
            test.settle_all(&queue, &held, Settlement::Ack).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn keys_at_their_limit_in_every_priority_take_few_lanes_and_hold_up_no_new_key() {
    const KEYS: usize = 2000;
    let test = small_server();
    let settings = QueueSettings { max_in_flight_per_key: NonZeroU32::new(1), ..QueueSettings::default() };
    let queue = test.rig.create(settings).await;
    for priority in bbq_types::Priority::descending() {
        let message = |key: u128| {
            let envelope = Envelope { fairness_key: Some(key.into()), priority, ..Envelope::default() };
            Content::new(&envelope, b"m")
        };
        test.rig.handle.publish(queue.clone(), (1000..).map(message).take(KEYS).collect()).await.unwrap();
    }
    for _ in 0..3 {
        let held = test.fill_slots(&queue, KEYS).await;
        // Each call sets further messages aside, in search of one that it may have.
        for _ in 0..20 {
            assert!(test.rig.receive(&queue, 1).await.is_empty());
        }
        let lanes = test.wait_until(&queue, |_| true).await.waiting_keys;
        assert!(lanes < 5 * KEYS as u64, "{lanes} lanes");
        test.publish_with_keys(&queue, std::iter::once(KEYS as u128), Millis(0)).await;
        test.rig.publish(&queue, &["no key"]).await;
        test.settle_all(&queue, &test.fill_slots(&queue, 2).await, Settlement::Ack).await;
        test.settle_all(&queue, &held, Settlement::Ack).await;
    }
}

#[tokio::test(start_paused = true)]
async fn heavy_keys_that_share_lanes_in_many_priorities_all_reach_their_limit() {
    const KEYS: u128 = 700;
    let test = small_server();
    let settings = QueueSettings { max_in_flight_per_key: NonZeroU32::new(1), ..QueueSettings::default() };
    let queue = test.rig.create(settings).await;
    for priority in bbq_types::Priority::descending().take(5) {
        let message = |number: u128| {
            let envelope =
                Envelope { fairness_key: Some((1000 + number / 10).into()), priority, ..Envelope::default() };
            Content::new(&envelope, b"m")
        };
        test.rig.handle.publish(queue.clone(), (0..10 * KEYS).map(message).collect()).await.unwrap();
    }
    test.fill_slots(&queue, KEYS as usize).await;
}

#[tokio::test(start_paused = true)]
async fn lanes_that_only_hold_scheduled_messages_do_not_shrink_the_batches_of_a_backlog() {
    let test = small_server();
    let queue = test.rig.create(QueueSettings::default()).await;
    test.publish_with_keys(&queue, 1..200, Millis::seconds(3600)).await;
    test.publish_with_keys(&queue, std::iter::repeat_n(0, 30_000), Millis(0)).await;
    test.check_bounds(&queue).await;
    // The first few are in the common lane, and the others come from pages.
    let mut batches = 0;
    let mut delivered = 0;
    while delivered < 5000 {
        let held = test.rig.receive(&queue, 1000).await;
        test.settle_all(&queue, &held, Settlement::Ack).await;
        delivered += held.len();
        batches += 1;
        assert!(batches <= 20, "only {delivered} messages in {batches} batches");
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_on_disk_gets_its_turn_at_a_single_slot_beside_a_key_in_memory() {
    let mut test = small_server();
    let queue = test.rig.create(QueueSettings::default()).await;
    test.publish_with_keys(&queue, std::iter::repeat_n(0, 30_000), Millis(0)).await;
    test.check_bounds(&queue).await;
    test.restart(0).await;
    let mut from_disk = 0;
    let mut was_from_disk = false;
    for _ in 0..22 {
        if !was_from_disk {
            test.publish_with_keys(&queue, std::iter::once(1), Millis(0)).await;
        }
        let held = test.fill_slots(&queue, 1).await;
        was_from_disk = held[0].receipt.sequence.0 <= 30_000;
        from_disk += usize::from(was_from_disk);
        // A slow job, during which the broker may give up what it has read.
        for _ in 0..8 {
            advance(3000).await;
            test.wait_until(&queue, |_| true).await;
        }
        test.settle_all(&queue, &held, Settlement::Ack).await;
    }
    assert!(from_disk >= 10, "{from_disk} of 22");
}

#[tokio::test(start_paused = true)]
async fn a_slow_poller_gets_a_full_batch_although_only_its_first_message_is_in_memory() {
    let test = small_server();
    let queue = test.rig.create(QueueSettings::default()).await;
    test.publish(&queue, [(1, 0); 1000]).await;
    for _ in 0..10 {
        test.publish(&queue, [(9, 0)]).await;
        let held = test.rig.receive(&queue, 10).await;
        assert_eq!(held.len(), 10);
        test.settle_all(&queue, &held, Settlement::Ack).await;
        for _ in 0..8 {
            advance(3000).await;
            test.wait_until(&queue, |_| true).await;
        }
    }
}

/// The first few messages of each burst stay in the common lane, and only those are ahead of the light key.
#[tokio::test(start_paused = true)]
async fn a_light_key_does_not_wait_for_the_bursts_of_a_thousand_heavy_ones() {
    let test = small_server();
    let queue = test.rig.create(QueueSettings::default()).await;
    test.publish_with_keys(&queue, (0..=100_000).map(|number| number / 100), Millis(0)).await;
    let mut delivered = 0;
    loop {
        let held = test.fill_slots(&queue, 1000).await;
        if held.iter().any(|delivery| delivery.receipt.sequence == Sequence(100_001)) {
            break;
        }
        delivered += held.len();
        assert!(delivered < 25_000, "the light key is not among the first {delivered}");
        test.settle_all(&queue, &held, Settlement::Ack).await;
    }
}

#[tokio::test(start_paused = true)]
async fn keys_whose_messages_are_all_delayed_take_bounded_memory() {
    let test = small_server();
    let queue = test.rig.create(QueueSettings::default()).await;
    test.publish_with_keys(&queue, 0..50_000, Millis::seconds(60)).await;
    assert_eq!(test.check_bounds(&queue).await.scheduled, 50_000);
    advance(60_000).await;
    test.wait_until(&queue, |view| view.depth.ready == 50_000).await;
    test.check_bounds(&queue).await;
    test.fill_slots(&queue, 200).await;
}

#[tokio::test(start_paused = true)]
async fn keys_whose_messages_all_fail_take_bounded_memory() {
    let test = small_server();
    let queue = test.rig.create(QueueSettings::default()).await;
    test.publish_with_keys(&queue, 0..50_000, Millis(0)).await;
    for _ in 0..50 {
        let held = test.fill_slots(&queue, 1000).await;
        test.settle_all(&queue, &held, nack(Retry::After(Millis::seconds(60)))).await;
    }
    assert_eq!(test.check_bounds(&queue).await.retrying, 50_000);
    advance(60_000).await;
    test.wait_until(&queue, |view| view.depth.ready == 50_000).await;
    test.fill_slots(&queue, 200).await;
}
