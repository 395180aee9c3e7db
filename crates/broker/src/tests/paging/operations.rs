//! Operations other than delivery treat a paged message like a resident one.

use bbq_types::DeliveryStatus;

use super::*;

/// Several pages, and several chunks of a purge.
const COUNT: u64 = 2000;
const DAY_MS: u64 = 24 * 3_600_000;

/// The three places where the state of a waiting message can be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Resident,
    PageInMemtable,
    PageOnDisk,
}

const PLACES: [Place; 3] = [Place::Resident, Place::PageInMemtable, Place::PageOnDisk];

impl Paging {
    fn for_place(place: Place) -> Self {
        Self::new(if place == Place::Resident { u64::MAX / 4 } else { 0 })
    }

    /// Waits until the queue's waiting messages are in `place`.
    async fn move_to(&mut self, queue: &QueueName, place: Place) {
        if place != Place::Resident {
            self.wait_until_paged(queue).await;
        }
        if place == Place::PageOnDisk {
            self.rig.handle.stop();
            (&mut self.rig.task).await.unwrap().unwrap();
            self.rig = Rig::on_paused_clock(&self.disk, self.directory.path(), &self.settings, self.started);
        }
    }

    /// A queue with [`COUNT`] messages whose pages overlap. Every third is ready, the others are due in days.
    async fn filled(place: Place, settings: QueueSettings) -> (Self, QueueName) {
        let mut paging = Self::for_place(place);
        let queue = paging.rig.create(settings).await;
        let delay = |sequence| if sequence % 3 == 0 { 1 } else { 20 * DAY_MS + scattered_delay(sequence) };
        paging.publish(&queue, (1..=COUNT).map(|sequence| (0, delay(sequence)))).await;
        // The next checkpoint tick finds the messages that have become ready.
        advance(10_000).await;
        paging.wait_until(&queue, |view| view.depth.ready == COUNT / 3).await;
        paging.move_to(&queue, place).await;
        (paging, queue)
    }

    /// The sequences of the messages in `state`, read `count` at a time.
    async fn peek_all(&self, queue: &QueueName, state: Option<MessageState>, count: usize) -> Vec<u64> {
        let mut sequences = Vec::new();
        let mut next = Some(Sequence(0));
        while let Some(from) = next {
            let page = self.rig.handle.peek(queue.clone(), PageRequest { from, count }, state, 1 << 20);
            let page = page.await.unwrap();
            assert!(page.items.len() <= count);
            sequences.extend(page.items.iter().map(|peeked| peeked.message.sequence.0));
            next = page.next;
        }
        sequences
    }

    async fn find(&self, queue: &QueueName, sequences: &[u64]) -> Vec<PeekedMessage> {
        let sequences = sequences.iter().copied().map(Sequence).collect();
        let page = self.rig.handle.find(queue.clone(), sequences, 1 << 20).await.unwrap();
        assert_eq!(page.next, None);
        page.items
    }

    /// Lets time pass until the queue has `messages`.
    async fn advance_until(&self, queue: &QueueName, messages: u64) {
        while self.wait_until(queue, |_| true).await.depth.messages() > messages {
            assert!(!self.clock_holder.1.is_finished(), "too many messages are left");
            advance(20).await;
        }
    }
}

fn those(condition: impl Fn(u64) -> bool) -> Vec<u64> {
    (1..=COUNT).filter(|&sequence| condition(sequence)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_peek_lists_every_message_once_in_order_and_pages_nothing_in() {
    for place in PLACES {
        let (paging, queue) = Paging::filled(place, QueueSettings::default()).await;
        let before = paging.wait_until(&queue, |_| true).await.footprint;
        assert_eq!(paging.peek_all(&queue, None, 300).await, those(|_| true), "{place:?}");
        assert_eq!(paging.peek_all(&queue, Some(MessageState::Ready), 70).await, those(|it| it % 3 == 0));
        assert_eq!(paging.peek_all(&queue, Some(MessageState::Scheduled), 999).await, those(|it| it % 3 > 0));
        assert_eq!(paging.peek_all(&queue, Some(MessageState::Leased), 10).await, [0; 0]);
        let found = paging.find(&queue, &[1, 3, COUNT, COUNT + 1]).await;
        let states: Vec<_> = found.iter().map(|peeked| (peeked.message.sequence.0, peeked.state)).collect();
        let delayed = MessageState::Scheduled;
        assert_eq!(states, [(1, delayed), (3, MessageState::Ready), (COUNT, delayed)], "{place:?}");
        assert_eq!(found[1].delivery_state.as_ref().unwrap().status, DeliveryStatus::Ready);
        assert_eq!(paging.wait_until(&queue, |_| true).await.footprint, before);
    }
}

#[tokio::test(start_paused = true)]
async fn single_messages_can_be_explained_deleted_promoted_and_moved() {
    for place in PLACES {
        let (paging, queue) = Paging::filled(place, QueueSettings::default()).await;
        let handle = &paging.rig.handle;
        let other = "other".parse::<QueueName>().unwrap();
        let target = ExplainTarget {
            kind_group: None,
            sequence: Sequence(1001),
            priority: Priority::default(),
            key: None,
            fairness_key: None,
            expires_at: None,
        };
        let reason = handle.explain(queue.clone(), Some(target)).await.unwrap();
        assert!(reason.text.contains("is delayed for another"), "{reason:?}");

        let select = |PeekedMessage { message, sub_queue, .. }| SelectedMessage {
            sequence: message.sequence,
            size: message.content.size(),
            sub_queue,
        };
        let selected: Vec<_> =
            paging.find(&queue, &those(|it| it % 10 == 0)).await.into_iter().map(select).collect();
        let delete = || handle.delete_messages(queue.clone(), selected.clone());
        let promote = handle.promote_messages(queue.clone(), [1, 3, 1999].map(Sequence).into());
        let (first, second, promoted) = tokio::join!(delete(), delete(), promote);
        assert_eq!((first.unwrap() + second.unwrap(), promoted), (COUNT / 10, Ok(2)), "{place:?}");

        handle.create(other.clone(), QueueSettings::default()).await.unwrap();
        let to_move = |PeekedMessage { message, sub_queue, .. }| MessageMove {
            body: None,
            message,
            sub_queue,
            to: other.clone(),
            if_replaced: crate::IfReplaced::Skip,
        };
        let moves = paging.find(&queue, &[6, 1998]).await.into_iter().map(to_move).collect();
        assert_eq!(handle.move_messages(queue.clone(), moves).await.unwrap().messages, 2, "{place:?}");
        let is_left = |it| it % 10 > 0 && it != 6 && it != 1998;
        assert_eq!(paging.peek_all(&queue, None, 1000).await, those(is_left));
        let is_ready = |it| is_left(it) && (it % 3 == 0 || it == 1 || it == 1999);
        assert_eq!(paging.peek_all(&queue, Some(MessageState::Ready), 1000).await, those(is_ready));
    }
}

#[tokio::test(start_paused = true)]
async fn late_calls_with_receipts_get_the_same_answers() {
    for place in PLACES {
        let mut paging = Paging::for_place(place);
        let retry_backoff = Some(bbq_types::RetryBackoff {
            initial: Millis(DAY_MS / 24),
            multiplier_thousandths: 1000,
            max: Millis(DAY_MS / 24),
        });
        let queue = paging.rig.create(QueueSettings { retry_backoff, ..QueueSettings::default() }).await;
        paging.rig.publish(&queue, &["ack", "extend", "transact", "forge", "wait"]).await;
        let receipts: Vec<_> = paging.rig.receive(&queue, 5).await.iter().map(|it| it.receipt).collect();
        advance(600_000).await;
        paging.wait_until(&queue, |view| view.depth.retrying == 5).await;
        paging.move_to(&queue, place).await;

        let rig = &paging.rig;
        let reason = rig.handle.explain(queue.clone(), None).await.unwrap();
        assert!(reason.text.starts_with("No message of queue"), "{place:?}: {reason:?}");
        assert!(reason.text.contains("Message 1 last failed"), "{place:?}: {reason:?}");
        assert_eq!(rig.settle(&queue, receipts[0], Settlement::Ack).await, None);
        assert_eq!(
            rig.settle(&queue, receipts[0], Settlement::Extend(None)).await,
            Some(ReceiptFailure::Gone)
        );
        assert_eq!(rig.settle(&queue, receipts[1], Settlement::Extend(None)).await, None, "{place:?}");
        let acks = vec![(queue.clone(), vec![Ok(receipts[2])])];
        rig.handle.submit(Submission { acks, ..Submission::default() }).await.unwrap();
        let forged = Receipt { attempt: bbq_types::Attempt(2), ..receipts[3] };
        assert_eq!(rig.settle(&queue, forged, Settlement::Ack).await, Some(ReceiptFailure::Invalid));
        assert_eq!(paging.peek_all(&queue, Some(MessageState::Leased), 10).await, [2]);
        assert_eq!(paging.peek_all(&queue, Some(MessageState::Retrying), 10).await, [4, 5], "{place:?}");
        assert_eq!(paging.peek_all(&queue, Some(MessageState::Scheduled), 10).await, [0; 0], "{place:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_purge_removes_all_earlier_messages_and_no_later_one() {
    for place in PLACES {
        let (mut paging, queue) = Paging::filled(place, QueueSettings::default()).await;
        let purge = paging.rig.handle.purge(queue.clone());
        let publish = async {
            // Requests are handled in order, so the purge has begun.
            paging.wait_until(&queue, |_| true).await;
            paging.publish(&queue, [(0, DAY_MS)]).await;
        };
        let (purged, ()) = tokio::join!(biased; purge, publish);
        assert_eq!(purged, Ok(COUNT), "{place:?}");
        paging.restart(0).await;
        assert_eq!(paging.peek_all(&queue, None, 1000).await, [COUNT + 1], "{place:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn messages_expire_by_their_own_time_to_live() {
    for place in PLACES {
        let mut paging = Paging::for_place(place);
        let queue = paging.rig.create(QueueSettings::default()).await;
        let content = |sequence| {
            let time_to_live = (sequence % 3 == 0).then(|| Millis(scattered_delay(sequence)));
            let delay = Millis(20 * DAY_MS + scattered_delay(sequence));
            Content::new(&Envelope { delay, time_to_live, ..Envelope::default() }, b"m")
        };
        paging.rig.handle.publish(queue.clone(), (1..=COUNT).map(content).collect()).await.unwrap();
        paging.move_to(&queue, place).await;
        advance(110_000).await;
        paging.advance_until(&queue, COUNT - COUNT / 3).await;
        assert_eq!(paging.peek_all(&queue, None, 1000).await, those(|it| it % 3 > 0), "{place:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_time_to_live_that_is_set_later_turns_all_messages_into_dead_letters() {
    for place in PLACES {
        let settings = QueueSettings { dead_letter_expired: true, ..QueueSettings::default() };
        let (paging, queue) = Paging::filled(place, settings.clone()).await;
        let settings = QueueSettings { time_to_live: Millis(5000), ..settings };
        let patch = Patch::new(vec![SettingsField::TimeToLive], settings);
        paging.rig.handle.update(queue.clone(), patch).await.unwrap();
        paging.advance_until(&queue, 0).await;
        let dead_letters = paging.wait_until(&"jobs.dead".parse().unwrap(), |_| true).await;
        assert_eq!(dead_letters.depth.messages(), COUNT, "{place:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_overflow_drops_the_oldest_ready_messages() {
    for place in PLACES {
        let settings =
            QueueSettings { max_messages: COUNT, overflow: Overflow::DropOldest, ..QueueSettings::default() };
        let (paging, queue) = Paging::filled(place, settings).await;
        for messages in [1, 599] {
            paging.publish(&queue, (0..messages).map(|_| (0, 0))).await;
        }
        let mut expected = those(|it| it % 3 > 0 || it > 3 * 600);
        expected.extend(COUNT + 1..=COUNT + 600);
        assert_eq!(paging.peek_all(&queue, None, 1000).await, expected, "{place:?}");
    }
}
