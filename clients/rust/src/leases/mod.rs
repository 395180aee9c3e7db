//! The leases of one subscription: what it holds, and until when.
//!
//! It decides when leases are extended: at half their time, by the monotonic clock alone, because the server's wall clock may be
//! another. It gives nothing back.
//!
//! Always true:
//! - a message is in the book from its delivery until it is settled or given up, or the stream calls it lost;
//! - only the server says that a lease is lost. While it can't be reached, nobody else gets the message.

use std::{
    collections::{BTreeMap, HashSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::{Client, receive::RECEIPTS_MAX};

/// The shortest lease there is.
const LEASE_MIN: Duration = Duration::from_secs(1);

/// The leases of one subscription.
#[derive(Clone)]
pub(crate) struct Leases {
    book: Arc<Mutex<Book>>,
    /// Rings when a lease became the first that is due.
    first_changed: Arc<Notify>,
    /// Rings when the last one is gone.
    emptied: Arc<Notify>,
}

#[derive(Default)]
struct Book {
    /// How long leases last: as long as was asked for, or as the longest that came.
    length: Duration,
    /// When the keeper looks next. Most leases are settled before that, so they are not sorted by time.
    next_look: Option<Instant>,
    held: BTreeMap<u64, Lease>,
    last: u64,
}

struct Lease {
    receipt: Arc<str>,
    /// When it is extended next; never, once the server has refused that.
    due: Option<Instant>,
    /// When it is over, unless it is extended.
    ends: Instant,
    lost: CancellationToken,
}

/// One lease that is kept until this is dropped.
pub(crate) struct Held {
    id: u64,
    leases: Leases,
    /// It can't be over before.
    ends: Instant,
    /// Cancelled when the server says that the lease is lost.
    pub(crate) lost: CancellationToken,
}

impl Leases {
    /// None yet, of this length, if one was asked for.
    pub(crate) fn new(length: Option<Duration>) -> Self {
        let book = Book { length: length.unwrap_or(LEASE_MIN), ..Book::default() };
        Self { book: Arc::new(Mutex::new(book)), first_changed: Arc::default(), emptied: Arc::default() }
    }

    /// Keeps a lease that lasts so long from now, or as long as others, until what is returned is dropped.
    pub(crate) fn hold(&self, receipt: Arc<str>, remaining: Option<Duration>) -> Held {
        let mut book = self.book();
        let remaining = remaining.unwrap_or(book.length);
        book.length = book.length.max(remaining);
        book.last += 1;
        let (id, lost) = (book.last, CancellationToken::new());
        let now = Instant::now();
        let (due, ends) = (now + remaining / 2, now + remaining);
        book.held.insert(id, Lease { receipt, due: Some(due), ends, lost: lost.clone() });
        if book.next_look.is_none_or(|next| due < next) {
            book.next_look = Some(due);
            self.first_changed.notify_one();
        }
        Held { id, leases: self.clone(), ends, lost }
    }

    /// Whether there never was a lease: the queue delivers at most once, or nothing came.
    pub(crate) fn never_were(&self) -> bool {
        self.book().last == 0
    }

    /// The receipts of all that is held, the longest held first; no more than a stream may begin with.
    pub(crate) fn receipts(&self) -> Vec<String> {
        self.book().held.values().take(RECEIPTS_MAX).map(|lease| lease.receipt.to_string()).collect()
    }

    /// The server has begun all leases anew.
    pub(crate) fn renew(&self) {
        let mut book = self.book();
        let (now, length) = (Instant::now(), book.length);
        for id in book.ids() {
            book.extend(id, now, length);
        }
    }

    /// The server says that these are not held any more.
    pub(crate) fn lose(&self, receipts: &HashSet<&str>) {
        if receipts.is_empty() {
            return;
        }
        let mut book = self.book();
        // The last first: an application that skips one of them must not get the next.
        for id in book.ids().into_iter().rev() {
            if book.held.get(&id).is_some_and(|lease| receipts.contains(lease.receipt.as_ref())) {
                book.lose(id);
            }
        }
        self.left(&book);
    }

    /// The stream has ended for good, and nothing is held any more.
    pub(crate) fn lose_all(&self) {
        let mut book = self.book();
        for id in book.ids().into_iter().rev() {
            book.lose(id);
        }
        self.left(&book);
    }

    /// Waits until nothing is held. Only one may wait.
    pub(crate) async fn over(&self) {
        while !self.book().held.is_empty() {
            self.emptied.notified().await;
        }
    }

    /// Extends what is due, for ever.
    pub(crate) async fn keep(self, client: Client, queue: String) {
        loop {
            let first = self.book().plan_look();
            match first {
                None => self.first_changed.notified().await,
                Some(due) => tokio::select! {
                    () = tokio::time::sleep_until(due) => self.extend(&client, &queue).await,
                    () = self.first_changed.notified() => {}
                },
            }
        }
    }

    /// One call for all that is due now, or nearly.
    async fn extend(&self, client: &Client, queue: &str) {
        let begun = Instant::now();
        let (length, due): (Duration, Vec<(u64, Arc<str>)>) = {
            let book = self.book();
            (book.length, book.due_by(begun + book.length / 8))
        };
        if due.is_empty() {
            return;
        }
        let receipts: Vec<&str> = due.iter().map(|(_, receipt)| receipt.as_ref()).collect();
        // An answer that takes longer than what is left of the leases is worth nothing.
        let result = client.with_deadline(length / 2).extend(queue, &receipts, Some(length)).await;
        let mut book = self.book();
        match result {
            Ok(failed) => {
                let failed: HashSet<&str> = failed.iter().map(|failed| failed.receipt.as_str()).collect();
                for (id, receipt) in due {
                    if failed.contains(receipt.as_ref()) {
                        book.refuse(id);
                    } else {
                        // The server counts from some moment after this one.
                        book.extend(id, begun, length);
                    }
                }
            }
            Err(error) => {
                tracing::warn!(queue, %error, count = due.len(), "leases were not extended, trying again");
                for (id, _) in due {
                    book.delay(id, Instant::now() + length / 8);
                }
            }
        }
    }

    /// Rings if the last one has left.
    fn left(&self, book: &Book) {
        if book.held.is_empty() {
            self.emptied.notify_one();
        }
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        // Nothing in here can panic halfway.
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Book {
    fn plan_look(&mut self) -> Option<Instant> {
        self.next_look = self.held.values().filter_map(|lease| lease.due).min();
        self.next_look
    }

    /// The leases that are due by then, the most urgent first.
    fn due_by(&self, time: Instant) -> Vec<(u64, Arc<str>)> {
        let mut due: Vec<_> =
            self.held.iter().filter(|(_, lease)| lease.due.is_some_and(|due| due <= time)).collect();
        due.sort_by_key(|(_, lease)| lease.due);
        due.into_iter().take(RECEIPTS_MAX).map(|(id, lease)| (*id, Arc::clone(&lease.receipt))).collect()
    }

    fn ids(&self) -> Vec<u64> {
        self.held.keys().copied().collect()
    }

    fn remove(&mut self, id: u64) -> Option<Lease> {
        self.held.remove(&id)
    }

    fn lose(&mut self, id: u64) {
        if let Some(lease) = self.remove(id) {
            lease.lost.cancel();
        }
    }

    /// The server did not extend it. It stays here until the stream says what else went back with it.
    fn refuse(&mut self, id: u64) {
        if let Some(lease) = self.held.get_mut(&id) {
            lease.due = None;
            lease.lost.cancel();
        }
    }

    /// A lease lasts so long from then.
    fn extend(&mut self, id: u64, from: Instant, length: Duration) {
        if let Some(lease) = self.held.get_mut(&id) {
            lease.ends = from + length;
        }
        self.delay(id, from + length / 2);
    }

    fn delay(&mut self, id: u64, until: Instant) {
        if let Some(lease) = self.held.get_mut(&id) {
            lease.due = lease.due.and(Some(until));
        }
    }
}

impl Held {
    /// Whether it is lost, or has run out.
    pub(crate) fn is_over(&self) -> bool {
        let now = Instant::now();
        let ran_out = |book: &Book| book.held.get(&self.id).is_none_or(|lease| lease.ends <= now);
        self.lost.is_cancelled() || (self.ends <= now && ran_out(&self.leases.book()))
    }

    /// Whether the stream has called it lost, or has ended for good.
    pub(crate) fn is_taken_back(&self) -> bool {
        self.lost.is_cancelled() && !self.leases.book().held.contains_key(&self.id)
    }

    /// Keeps it no longer: its message is settled.
    pub(crate) fn release(&self) {
        let mut book = self.leases.book();
        if book.remove(self.id).is_some() {
            self.leases.left(&book);
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.release();
    }
}

impl std::fmt::Debug for Held {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Held").field(&self.id).finish()
    }
}

#[cfg(test)]
mod tests;
