//! Workers: settling by handler result, lost leases, and graceful shutdown.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bbq_client::{
    CancellationToken, Client, Delivery, Error, HandlerError, Nack, Permanent, RetryAfter, Snooze, Transport,
    proto::{AckResponse, NackResponse, TransactResponse, publish_request::Target},
};
use tokio::{sync::mpsc, task::JoinHandle};
use tonic::Status;

use crate::{
    fake::{Fake, leased},
    within,
};

const BOTH: [Transport; 2] = [Transport::Http3, Transport::Http2];

/// Starts a worker that stops through the returned token, so that signals from other tests do not affect it.
/// Its `max_in_flight` is fixed, so it keeps the messages that it has no handler for.
fn start<F, T>(
    client: &Client,
    concurrency: u32,
    handler: F,
) -> (JoinHandle<Result<(), Error>>, CancellationToken)
where
    F: Fn(Delivery) -> T + Send + 'static,
    T: Future<Output = Result<(), HandlerError>> + Send + 'static,
{
    let stop = CancellationToken::new();
    let work = client
        .work("q", handler)
        .concurrency(concurrency)
        .max_in_flight(10)
        .until(stop.clone().cancelled_owned());
    (tokio::spawn(work.into_future()), stop)
}

/// A handler that reports when it starts, and finishes once `open` is cancelled.
#[derive(Clone)]
struct Gate {
    started: mpsc::UnboundedSender<u64>,
    open: CancellationToken,
    dropped: Arc<Mutex<Vec<u64>>>,
}

impl Gate {
    fn new() -> (Self, mpsc::UnboundedReceiver<u64>) {
        let (started, starts) = mpsc::unbounded_channel();
        (Self { started, open: CancellationToken::new(), dropped: Arc::default() }, starts)
    }

    async fn pass(self, delivery: Delivery) -> Result<(), HandlerError> {
        struct DropRecorder(Option<(u64, Gate)>);
        impl Drop for DropRecorder {
            fn drop(&mut self) {
                if let Some((sequence, gate)) = self.0.take() {
                    gate.dropped.lock().unwrap().push(sequence);
                }
            }
        }
        let mut recorder = DropRecorder(Some((delivery.sequence(), self.clone())));
        self.started.send(delivery.sequence())?;
        self.open.cancelled().await;
        recorder.0 = None;
        Ok(())
    }
}

#[tokio::test]
async fn a_message_is_settled_by_what_its_handler_returns() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let (worker, stop) = start(&client, 8, async |job: Delivery| match job.sequence() {
        1 => Ok(()),
        2 => Err("no luck".into()),
        3 => Err(Permanent::new("it is empty").into()),
        4 => Err(RetryAfter::new(Duration::from_secs(5), "busy").into()),
        5 => panic!("a mistake"),
        _ => Ok(job.nack_with(Nack::after(Duration::from_secs(7))).await?),
    });
    let stream = fake.stream().await;
    assert_eq!(
        (stream.request.concurrency, stream.request.max_in_flight, stream.request.max_prefetch),
        (8, 10, 0)
    );
    stream.respond(Default::default()).await;
    stream.deliver(1..=6).await;
    let ack = fake.ack().await;
    assert_eq!(ack.request.receipts, ["r1"]);
    ack.respond(Ok(AckResponse::default()));
    let mut nacks = Vec::new();
    while nacks.len() < 5 {
        let call = fake.nack().await;
        let request = call.request.clone();
        for receipt in &request.receipts {
            nacks.push((
                receipt.clone(),
                request.delay.map(|it| it.seconds),
                request.dead_letter,
                request.reason.lines().next().unwrap_or_default().to_owned(),
            ));
        }
        call.respond(Ok(NackResponse::default()));
    }
    nacks.sort();
    let nack = |receipt: &str, delay, dead_letter, reason: &str| {
        (receipt.to_owned(), delay, dead_letter, reason.to_owned())
    };
    assert_eq!(
        nacks,
        [
            nack("r2", None, false, "no luck"),
            nack("r3", None, true, "it is empty"),
            nack("r4", Some(5), false, "busy"),
            nack("r5", None, false, "panic: a mistake"),
            nack("r6", Some(7), false, ""),
        ]
    );
    stop.cancel();
    assert_eq!(within(worker).await.unwrap(), Ok(()));
    assert!(fake.acks.try_recv().is_err() && fake.nacks.try_recv().is_err(), "each was settled once");
}

#[tokio::test]
async fn prefetched_messages_go_back_while_all_handlers_are_busy() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let (gate, mut starts) = Gate::new();
    let open = gate.open.clone();
    let work = client.work("q", move |job| gate.clone().pass(job)).concurrency(2);
    let _worker = tokio::spawn(work.until(std::future::pending()).into_future());
    let stream = fake.stream().await;
    assert_eq!((stream.request.max_in_flight, stream.request.max_prefetch), (2, 1000));
    stream.deliver(1..=5).await;
    let nack = fake.nack().await;
    assert_eq!((nack.request.receipts.join(" "), nack.request.unstarted), ("r3 r4 r5".to_owned(), true));
    nack.respond(Ok(NackResponse::default()));
    open.cancel();
    // Its ack stays unconfirmed, which takes no slot.
    let _ack = fake.ack().await;
    stream.deliver([6]).await;
    let mut started = Vec::new();
    for _ in 0..3 {
        started.extend(within(starts.recv()).await);
    }
    started.sort_unstable();
    assert_eq!(started, [1, 2, 6]);
}

#[tokio::test]
async fn the_handler_of_a_lost_message_is_cancelled() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let (gate, mut starts) = Gate::new();
    let (_worker, _stop) = start(&client, 1, {
        let gate = gate.clone();
        move |job| gate.clone().pass(job)
    });
    let stream = fake.stream().await;
    stream.deliver([1, 2]).await;
    assert_eq!(within(starts.recv()).await, Some(1));
    stream.lose(&["r1"]).await;
    assert_eq!(within(starts.recv()).await, Some(2), "the next handler can start");
    assert_eq!(*gate.dropped.lock().unwrap(), [1]);
    gate.open.cancel();
    assert_eq!(fake.ack().await.request.receipts, ["r2"]);
}

#[tokio::test]
async fn a_cancelled_handler_gives_up_its_slot() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let (gate, mut starts) = Gate::new();
    let _worker = start(&client, 1, move |job| gate.clone().pass(job));
    let stream = fake.stream().await;
    stream.deliver([1, 2]).await;
    assert_eq!(within(starts.recv()).await, Some(1));
    stream.lose(&["r1"]).await;
    assert_eq!(within(starts.recv()).await, Some(2));
}

#[tokio::test]
async fn handlers_outlive_a_restart_of_the_server() {
    for transport in BOTH {
        let mut fake = Fake::start().await;
        let client = fake.client(transport).await;
        let (gate, mut starts) = Gate::new();
        let (worker, stop) = start(&client, 2, {
            let gate = gate.clone();
            move |job| gate.clone().pass(job)
        });
        let stream = fake.stream().await;
        stream.deliver([1]).await;
        within(starts.recv()).await.unwrap();
        drop(stream);
        let mut fake = within(fake.restart()).await;
        let stream = fake.stream().await;
        assert_eq!(stream.request.receipts, ["r1"]);
        gate.open.cancel();
        let ack = fake.ack().await;
        assert_eq!(ack.request.receipts, ["r1"]);
        ack.respond(Ok(AckResponse::default()));
        stop.cancel();
        assert_eq!(within(worker).await.unwrap(), Ok(()));
    }
}

/// A closing stream takes over the running messages, so the others are requeued and nothing new is delivered.
#[tokio::test]
async fn shutdown_finishes_running_handlers_and_requeues_the_rest() {
    for transport in BOTH {
        let mut fake = Fake::start().await;
        let client = fake.client(transport).await;
        let (gate, mut starts) = Gate::new();
        let (worker, stop) = start(&client, 1, {
            let gate = gate.clone();
            move |job| gate.clone().pass(job)
        });
        let stream = fake.stream().await;
        stream.deliver([1, 2]).await;
        within(starts.recv()).await.unwrap();
        stop.cancel();
        let last = fake.stream().await;
        assert_eq!(
            (&last.request.session, &last.request.receipts[..]),
            (&stream.request.session, &["r1".to_owned()][..])
        );
        assert!(last.request.closing);
        stream.end(Status::aborted("another stream has taken over")).await;
        assert!(!worker.is_finished());
        gate.open.cancel();
        let ack = fake.ack().await;
        assert_eq!(ack.request.receipts, ["r1"]);
        ack.respond(Ok(AckResponse::default()));
        assert_eq!(within(worker).await.unwrap(), Ok(()));
        assert!(starts.try_recv().is_err(), "no other handler was started");
        assert_eq!(fake.leave().await.session, last.request.session);
    }
}

#[tokio::test]
async fn a_handler_that_exceeds_the_grace_period_is_cancelled_and_requeued() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let (gate, mut starts) = Gate::new();
    let stop = CancellationToken::new();
    let handler = {
        let gate = gate.clone();
        move |job| gate.clone().pass(job)
    };
    let work = client.work("q", handler).grace(Duration::ZERO).until(stop.clone().cancelled_owned());
    let worker = tokio::spawn(work.into_future());
    let stream = fake.stream().await;
    stream.deliver([1]).await;
    within(starts.recv()).await.unwrap();
    stop.cancel();
    assert_eq!(fake.leave().await.session, stream.request.session);
    assert_eq!(*gate.dropped.lock().unwrap(), [1]);
    assert_eq!(within(worker).await.unwrap(), Ok(()));
    assert!(fake.nacks.try_recv().is_err(), "a restart uses up no attempt");
}

#[tokio::test]
async fn a_handler_is_cancelled_when_its_extensions_hang_for_a_lease() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let (started, mut starts) = mpsc::unbounded_channel();
    let (worker, stop) = start(&client, 1, move |job| {
        started.send(job.lost()).unwrap();
        std::future::pending()
    });
    let stream = fake.stream().await;
    let lease = Duration::from_secs(2);
    let sent_at = tokio::time::Instant::now();
    stream.send(vec![leased(1, lease, lease)]).await;
    within(within(starts.recv()).await.unwrap().cancelled()).await;
    assert!(sent_at.elapsed() >= lease);
    stop.cancel();
    assert_eq!(within(worker).await.unwrap(), Ok(()));
    assert!(fake.nacks.try_recv().is_err());
}

#[tokio::test]
async fn a_cancelled_handler_is_settled_only_by_its_own_call() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let (started, mut starts) = mpsc::unbounded_channel();
    let (worker, stop) = start(&client, 3, move |job| {
        started.send(()).unwrap();
        async move {
            job.lost().cancelled().await;
            match job.sequence() {
                1 => Ok(()),
                2 => Err("interrupted".into()),
                _ => Ok(job.ack().await?),
            }
        }
    });
    let stream = fake.stream().await;
    stream.deliver([1, 2, 3]).await;
    for _ in 0..3 {
        within(starts.recv()).await.unwrap();
    }
    stream.lose_because(bbq_client::proto::ReceiptFailureReason::TimedOut, &["r1", "r2", "r3"]).await;
    let ack = fake.ack().await;
    assert_eq!(ack.request.receipts, ["r3"]);
    ack.respond(Ok(AckResponse::default()));
    stop.cancel();
    assert_eq!(within(worker).await.unwrap(), Ok(()));
    assert!(fake.acks.try_recv().is_err() && fake.nacks.try_recv().is_err());
}

/// An extension that races with the ack fails with GONE, which must not interrupt the handler.
#[tokio::test]
async fn a_handler_that_is_settling_is_not_cancelled() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let (finished, mut finishes) = mpsc::unbounded_channel();
    let (_worker, _stop) = start(&client, 2, move |job| {
        let finished = finished.clone();
        async move {
            let sequence = job.sequence();
            if sequence == 1 {
                job.ack_and_publish("results", "done").await?;
            }
            Ok(finished.send(sequence)?)
        }
    });
    let stream = fake.stream().await;
    stream.deliver([1]).await;
    let transaction = fake.transaction().await;
    stream.lose(&["r1"]).await;
    stream.deliver([2]).await;
    assert_eq!(within(finishes.recv()).await, Some(2));
    transaction.respond(Ok(TransactResponse::default()));
    assert_eq!(within(finishes.recv()).await, Some(1));
}

#[tokio::test]
async fn a_snooze_is_sent_as_such() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let (_worker, _stop) = start(&client, 1, async |_| Err(Snooze::new(Duration::from_secs(5)).into()));
    let stream = fake.stream().await;
    stream.deliver([1]).await;
    let nack = fake.nack().await.request;
    assert_eq!((nack.snooze, nack.delay.unwrap().seconds, nack.dead_letter), (true, 5, false));
}

#[tokio::test]
async fn a_worker_without_a_queue_fails() {
    for transport in BOTH {
        let fake = Fake::start().await;
        let client = fake.client(transport).await;
        let work = client.work("missing", async |_| Ok::<_, Error>(())).until(std::future::pending());
        assert!(matches!(within(work.into_future()).await, Err(Error::NotFound(_))));
    }
}

/// The ack and the publish are one transaction, whose id lets the server deduplicate a retry.
#[tokio::test]
async fn a_result_is_published_together_with_the_ack() {
    let mut fake = Fake::start().await;
    let client = fake.client(Transport::Http3).await;
    let (worker, stop) =
        start(&client, 1, async |job: Delivery| Ok(job.ack_and_publish("results", "done").await?));
    fake.stream().await.deliver([1]).await;
    let first = fake.transaction().await;
    let request = first.request.clone();
    assert_eq!((request.producer_id.len(), &request.acks[0].receipts[..]), (32, &["r1".to_owned()][..]));
    assert_eq!(request.publishes[0].target, Some(Target::Queue("results".into())));
    first.respond(Err(Status::unavailable("gone")));
    let again = fake.transaction().await;
    assert_eq!(again.request, request);
    again.respond(Ok(TransactResponse::default()));
    stop.cancel();
    assert_eq!(within(worker).await.unwrap(), Ok(()));
    assert!(fake.acks.try_recv().is_err(), "the handler has settled it");
}
