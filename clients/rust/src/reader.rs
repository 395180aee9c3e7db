//! The stream of a subscription.
//!
//! It decides when a stream is opened again, and what the server is told that this consumer still has. It never settles anything.
//!
//! Always true:
//! - the call on the wire ends at once when the subscription is dropped;
//! - when the subscription is closed, messages in the application's hands stay leased, and all others go back uncounted.

use std::{sync::Arc, time::Duration};

use tokio::{sync::mpsc, time::Instant};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use crate::{Client, Delivery, Error, delivery::Origin, leases::Leases, proto, retry::Backoff};

/// A stream that lasted so long was a success: the next one is opened without a long wait.
const STEADY: Duration = Duration::from_secs(10);

type Responses = tonic::Streaming<proto::SubscribeResponse>;
pub(crate) type Opened = Result<Responses, Error>;

pub(crate) enum Item {
    Delivery(Delivery),
    End(Error),
}

/// Reads the stream, and opens it again.
pub(crate) struct Reader {
    pub(crate) client: Client,
    pub(crate) request: proto::SubscribeRequest,
    pub(crate) origin: Arc<Origin>,
    pub(crate) leases: Leases,
    pub(crate) auto_extend: bool,
    pub(crate) items: mpsc::Sender<Item>,
    /// Cancelled when the subscription takes no more.
    pub(crate) closing: CancellationToken,
    /// To be cancelled when all but what the application has is back.
    pub(crate) given_back: CancellationToken,
}

/// Why a stream is read no further.
enum Stop {
    Lost(Error),
    /// The subscription takes no more. The stream is still there.
    Closing(Responses),
}

impl Reader {
    /// Opens a stream that has the messages of the one before it.
    pub(crate) async fn open(&self) -> Opened {
        let receipts = self.leases.receipts();
        self.call(proto::SubscribeRequest { receipts, ..self.request.clone() }).await
    }

    /// Opens a stream that keeps what the application has, and gets nothing new.
    async fn open_last(&self) -> Opened {
        let receipts = self.leases.receipts();
        self.call(proto::SubscribeRequest { receipts, closing: true, ..self.request.clone() }).await
    }

    async fn call(&self, request: proto::SubscribeRequest) -> Opened {
        let keeps = !request.receipts.is_empty();
        let mut calls = self.client.queue_service();
        let stream = self.client.open(calls.subscribe(request)).await?;
        if keeps {
            self.leases.renew();
        }
        Ok(stream)
    }

    /// Reads until the subscription is closed and nothing is held, or an error can't pass.
    pub(crate) async fn run(self, opened: Option<Opened>) {
        let _over = self.given_back.clone().drop_guard();
        let _keeper = self.auto_extend.then(|| {
            let keeping = self.leases.clone().keep(self.client.clone(), self.request.queue.clone());
            AbortOnDropHandle::new(tokio::spawn(keeping))
        });
        let end = self.follow(opened).await;
        self.leases.lose_all();
        if let Err(error) = end {
            let _ = self.items.send(Item::End(error)).await;
        }
    }

    async fn follow(&self, opened: Option<Opened>) -> Result<(), Error> {
        let mut backoff = Backoff::new();
        let mut next = opened;
        loop {
            let since = Instant::now();
            let opened = match next.take() {
                Some(opened) => opened,
                None => tokio::select! {
                    biased;
                    () = self.closing.cancelled() => return self.hand_over(None).await,
                    opened = self.open() => opened,
                },
            };
            let error = match opened {
                Ok(stream) => match self.read(stream).await {
                    Stop::Lost(error) => error,
                    Stop::Closing(stream) => return self.hand_over(Some(stream)).await,
                },
                Err(error) => error,
            };
            if since.elapsed() >= STEADY {
                backoff.reset();
            }
            self.pause(&mut backoff, error).await?;
        }
    }

    /// Waits before another stream is opened, if that may help.
    async fn pause(&self, backoff: &mut Backoff, error: Error) -> Result<(), Error> {
        if !reopens(&error) {
            return Err(error);
        }
        let delay = backoff.delay(&error);
        tracing::warn!(queue = self.request.queue, %error, ?delay, "no subscription, opening it again");
        self.client.pause(delay).await;
        Ok(())
    }

    /// Hands out what comes until the stream ends or nothing more is wanted.
    async fn read(&self, mut stream: Responses) -> Stop {
        loop {
            let response = tokio::select! {
                biased;
                () = self.closing.cancelled() => return Stop::Closing(stream),
                response = stream.message() => response,
            };
            let response = match response {
                Ok(Some(response)) => response,
                Ok(None) => return Stop::Lost(Error::unavailable("the server ended the subscription")),
                Err(status) => return Stop::Lost(status.into()),
            };
            self.leases.lose(&response.lost.iter().map(|lost| lost.receipt.as_str()).collect());
            // All are leased by now, so all are held before the first is handed out.
            let deliveries: Vec<Delivery> =
                response.deliveries.into_iter().map(|delivery| self.delivery(delivery)).collect();
            for delivery in deliveries {
                if self.items.send(Item::Delivery(delivery)).await.is_err() {
                    self.closing.cancelled().await;
                    return Stop::Closing(stream);
                }
            }
        }
    }

    fn delivery(&self, delivery: proto::Delivery) -> Delivery {
        Delivery::new(Arc::clone(&self.origin), delivery, Some(&self.leases))
    }

    /// Lets a last stream take over what the application has, before the one before it ends. So the server gives back all else at once,
    /// without counting an attempt, and sends nothing new while these are worked on. (What is nacked would come again at once.)
    async fn hand_over(&self, before: Option<Responses>) -> Result<(), Error> {
        // A queue that delivers at most once would lose what it sends to another stream.
        if self.leases.never_were() {
            return Ok(());
        }
        // The server ends it when the last one has taken over.
        let _before = before.map(|stream| AbortOnDropHandle::new(tokio::spawn(exhaust(stream))));
        let mut backoff = Backoff::new();
        loop {
            let error = match self.open_last().await {
                Ok(stream) => tokio::select! {
                    biased;
                    () = self.leases.over() => return Ok(()),
                    error = self.read_lost(stream) => error,
                },
                Err(error) => error,
            };
            // Nobody waits longer than for the first try.
            self.given_back.cancel();
            tokio::select! {
                biased;
                () = self.leases.over() => return Ok(()),
                paused = self.pause(&mut backoff, error) => paused?,
            }
        }
    }

    /// Learns what is lost until the stream ends.
    async fn read_lost(&self, mut stream: Responses) -> Error {
        self.given_back.cancel();
        loop {
            match stream.message().await {
                Ok(Some(response)) => {
                    self.leases.lose(&response.lost.iter().map(|lost| lost.receipt.as_str()).collect());
                }
                Ok(None) => return Error::unavailable("the server ended the subscription"),
                Err(status) => return status.into(),
            }
        }
    }
}

async fn exhaust(mut stream: Responses) {
    while let Ok(Some(_)) = stream.message().await {}
}

/// Whether opening the stream again may help.
pub(crate) fn reopens(error: &Error) -> bool {
    match error {
        Error::Unavailable(_) | Error::Connect { .. } | Error::DeadlineExceeded(_) => true,
        Error::ResourceExhausted(refusal) => refusal.retry_after.is_some(),
        _ => false,
    }
}
