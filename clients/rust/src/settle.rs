//! Settlements: acks and nacks on their way, many to a call.
//!
//! It decides how settlements are batched: one task a queue, one round of calls in flight while the next batch fills.
//! It never repeats a round by itself; a call does that as far as it is safe.
//!
//! Always true:
//! - settlements given before a flush are answered before the flush is;
//! - a lease is kept until its settlement is answered.

use std::{
    collections::HashMap,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

use crate::{
    Client, Error, FailedReceipt, Nack,
    delivery::Claim,
    pauses::{Pause, Pauses},
    receive::RECEIPTS_MAX,
    spans::{self, Span},
};

/// A queue, and how long the calls that settle there may take.
type Calls = (String, Duration);

/// The settling tasks of a client and its clones, by the calls that they make.
#[derive(Clone, Default)]
pub(crate) struct Settlers {
    tasks: Arc<Mutex<HashMap<Calls, mpsc::WeakUnboundedSender<Order>>>>,
    /// The settlements that the server has not answered yet.
    pub(crate) on_their_way: TaskTracker,
}

/// The way to one queue's settling task, which lives as long as any of these.
///
/// The channel has no bound of its own: each delivery goes through it at most once, and deliveries are bounded by the
/// subscriptions' credit.
#[derive(Clone)]
pub(crate) struct Settler {
    queue: Arc<str>,
    orders: mpsc::UnboundedSender<Order>,
    on_their_way: TaskTracker,
    /// Those of one subscription.
    pub(crate) pauses: Arc<Pauses>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Ack,
    Nack(Nack),
}

impl Verdict {
    fn name(&self) -> &'static str {
        match self {
            Self::Ack => "ack",
            Self::Nack(_) => "nack",
        }
    }
}

enum Order {
    Settle { verdict: Verdict, entry: Entry },
    Flush(oneshot::Sender<()>),
}

struct Entry {
    /// Keeps the lease until the answer is there.
    claim: Arc<Claim>,
    span: Span,
    /// Closing the client waits until this is dropped.
    _on_its_way: TaskTrackerToken,
    _pause: Option<Pause>,
    done: Option<oneshot::Sender<Result<(), Error>>>,
}

/// A settlement on its way. It arrives whether or not this is awaited.
///
/// Awaiting is cancel safe. It ends with [`Error::Receipt`] if the receipt settled nothing, and with those of any call.
/// A failed settlement cannot be repeated, but its message comes back, as its lease ends.
#[must_use = "awaiting it tells whether the message was settled; `ack_later` and `nack_later` don't tell"]
#[derive(Debug)]
pub struct Settlement {
    answer: Option<oneshot::Receiver<Result<(), Error>>>,
}

impl Settlers {
    /// The way to the queue's task; starts one if there is none.
    pub(crate) fn of(&self, client: &Client, queue: &str) -> Settler {
        let settler = |orders| Settler {
            queue: queue.into(),
            orders,
            on_their_way: self.on_their_way.clone(),
            pauses: Arc::default(),
        };
        let mut tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (queue.to_owned(), client.deadline());
        if let Some(orders) = tasks.get(&key).and_then(mpsc::WeakUnboundedSender::upgrade) {
            return settler(orders);
        }
        tasks.retain(|_, orders| orders.strong_count() > 0);
        let (orders, inbox) = mpsc::unbounded_channel();
        tasks.insert(key, orders.downgrade());
        // Ends when the last delivery and subscription of the queue are gone and all they ordered is answered.
        tokio::spawn(run(client.clone(), queue.to_owned(), inbox));
        settler(orders)
    }
}

impl Settler {
    pub(crate) fn settle(&self, verdict: Verdict, claim: Arc<Claim>) -> Settlement {
        if claim.receipt.is_empty() {
            return Settlement { answer: None };
        }
        let (done, answer) = oneshot::channel();
        self.order(verdict, claim, Some(done));
        Settlement { answer: Some(answer) }
    }

    pub(crate) fn settle_later(&self, verdict: Verdict, claim: Arc<Claim>) {
        if !claim.receipt.is_empty() {
            self.order(verdict, claim, None);
        }
    }

    /// Waits until all that was ordered before is answered.
    pub(crate) async fn flush(&self) {
        let (done, answer) = oneshot::channel();
        let _ = self.orders.send(Order::Flush(done));
        let _ = answer.await;
    }

    fn order(&self, verdict: Verdict, claim: Arc<Claim>, done: Option<oneshot::Sender<Result<(), Error>>>) {
        let span = spans::settle(verdict.name(), &self.queue, &claim.sent);
        let pause = claim.is_at_risk.then(|| self.pauses.begin());
        let entry = Entry { claim, span, _on_its_way: self.on_their_way.token(), _pause: pause, done };
        // The task is gone only if the runtime is; then the settlement says so.
        let _ = self.orders.send(Order::Settle { verdict, entry });
    }
}

impl Future for Settlement {
    type Output = Result<(), Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(answer) = &mut self.answer else { return Poll::Ready(Ok(())) };
        let answer = ready!(Pin::new(answer).poll(cx));
        self.answer = None;
        Poll::Ready(answer.unwrap_or_else(|_| {
            Err(Error::unavailable("the runtime stopped before the settlement was sent"))
        }))
    }
}

/// The settling task of one queue.
async fn run(client: Client, queue: String, mut inbox: mpsc::UnboundedReceiver<Order>) {
    let mut orders = Vec::new();
    while inbox.recv_many(&mut orders, RECEIPTS_MAX).await > 0 {
        let mut groups: Vec<(Verdict, Vec<Entry>)> = Vec::new();
        let mut flushes = Vec::new();
        for order in orders.drain(..) {
            match order {
                Order::Flush(done) => flushes.push(done),
                Order::Settle { verdict, entry } => match groups.iter_mut().find(|(of, _)| *of == verdict) {
                    Some((_, entries)) => entries.push(entry),
                    None => groups.push((verdict, vec![entry])),
                },
            }
        }
        join_all(groups.into_iter().map(|(verdict, entries)| settle(&client, &queue, verdict, entries)))
            .await;
        for done in flushes {
            let _ = done.send(());
        }
    }
}

/// One call, and an answer to all who wait for it.
async fn settle(client: &Client, queue: &str, verdict: Verdict, entries: Vec<Entry>) {
    let receipts: Vec<&str> = entries.iter().map(|entry| entry.claim.receipt.as_ref()).collect();
    let call = async {
        match verdict {
            Verdict::Ack => client.settle_acks(queue, &receipts).await,
            Verdict::Nack(how) => client.settle_nacks(queue, &receipts, &how).await,
        }
    };
    // The call belongs to the trace of its first receipt.
    let Some(first) = entries.first() else { return };
    let result = first.span.around(call).await;
    if let Err(error) = &result {
        tracing::warn!(queue, %error, count = receipts.len(), "settlements failed");
    }
    let failed: HashMap<String, _> = result
        .as_ref()
        .map(|failed| failed.iter().map(|FailedReceipt { receipt, why }| (receipt.clone(), *why)).collect())
        .unwrap_or_default();
    for entry in entries {
        entry.claim.release();
        let answer = match &result {
            Err(error) => Err(error.clone()),
            Ok(_) => match failed.get(entry.claim.receipt.as_ref()) {
                None => Ok(()),
                Some(why) => Err(Error::Receipt { receipt: entry.claim.receipt.to_string(), why: *why }),
            },
        };
        entry.span.end(&answer);
        if let Some(done) = entry.done {
            let _ = done.send(answer);
        }
    }
}
