//! Counts the deliveries that a consumer's transport has not taken yet.
//!
//! The broker adds the messages that it deals. The consumer's side subtracts those that its transport took or that it skipped.
//! So both sides know how much waits in memory, without a message between them.
//!
//! All consumers of one owner share its bytes. The owner may use as many as it leaves free for others.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use bbq_types::{Credit, remaining_share};

/// Messages and bytes that were dealt to a consumer and that its transport has not taken.
#[derive(Debug, Default)]
pub struct Unsent {
    messages: AtomicU64,
    bytes: AtomicU64,
    /// The broker wants to know when something is taken.
    awaited: AtomicBool,
    owner: Arc<UnsentOfOwner>,
}

/// Unsent bytes of all consumers of one owner.
#[derive(Debug)]
pub struct UnsentOfOwner {
    bytes: AtomicU64,
    all: Arc<AtomicU64>,
    limit: u64,
}

/// A single consumer without a limit.
impl Default for UnsentOfOwner {
    fn default() -> Self {
        Self::new(Arc::default(), u64::MAX)
    }
}

impl UnsentOfOwner {
    /// One of those that have `all` bytes together, and may have `limit`.
    #[must_use]
    pub fn new(all: Arc<AtomicU64>, limit: u64) -> Self {
        Self { bytes: AtomicU64::new(0), all, limit }
    }

    fn has_room(&self, size: u32) -> bool {
        u64::from(size) <= remaining_share(self.limit, self.all.load(SeqCst), self.bytes.load(SeqCst))
    }
}

impl Unsent {
    /// Nothing yet, of this owner.
    #[must_use]
    pub fn new(owner: Arc<UnsentOfOwner>) -> Self {
        Self { owner, ..Self::default() }
    }

    /// Whether one more message of `size` bytes may wait. If not, the next call of `sent` says that the broker waits for it.
    pub(super) fn fits(&self, limit: Credit, size: u32) -> bool {
        if self.has_room(limit, size) {
            return true;
        }
        self.awaited.store(true, SeqCst);
        // Something may have been taken before that was seen.
        self.has_room(limit, size)
    }

    /// One message may always wait. So whoever is refused has something unsent, and goes on once that is taken, whatever others do.
    fn has_room(&self, limit: Credit, size: u32) -> bool {
        let messages = self.messages.load(SeqCst);
        messages == 0
            || messages < u64::from(limit.messages)
                && self.bytes.load(SeqCst).saturating_add(u64::from(size)) <= limit.bytes
                && self.owner.has_room(size)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.load(SeqCst) == 0
    }

    pub(super) fn add(&self, size: u32) {
        for bytes in [&self.bytes, &self.owner.bytes, &*self.owner.all] {
            bytes.fetch_add(u64::from(size), SeqCst);
        }
        self.messages.fetch_add(1, SeqCst);
    }

    /// The transport took these, or they were skipped. Whether the broker waits for that.
    #[must_use]
    pub fn sent(&self, these: Credit) -> bool {
        for bytes in [&self.bytes, &self.owner.bytes, &*self.owner.all] {
            bytes.fetch_sub(these.bytes, SeqCst);
        }
        self.messages.fetch_sub(u64::from(these.messages), SeqCst);
        self.awaited.load(SeqCst) && self.awaited.swap(false, SeqCst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CREDIT: Credit = Credit { messages: 100, bytes: 1000 };

    #[test]
    fn an_owner_has_as_much_as_it_leaves_free_and_each_consumer_one_message() {
        let all = Arc::new(AtomicU64::new(0));
        let owner = || Arc::new(UnsentOfOwner::new(Arc::clone(&all), 100));
        let (greedy, other) = (owner(), owner());
        let of_greedy = [(); 2].map(|()| Unsent::new(Arc::clone(&greedy)));
        let fill = |unsent: &Unsent| {
            std::iter::repeat_with(|| unsent.fits(CREDIT, 10))
                .take_while(|&fits| fits)
                .map(|_| unsent.add(10))
                .count()
        };
        assert_eq!([fill(&of_greedy[0]), fill(&of_greedy[1])], [5, 1]);
        let other = Unsent::new(other);
        assert_eq!(fill(&other), 2, "half of what is left");
        assert!(of_greedy[0].sent(Credit { messages: 5, bytes: 50 }), "the broker waits for that");
        assert!(fill(&of_greedy[0]) > 0);
    }
}
