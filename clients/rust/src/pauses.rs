//! Settlements that hold back a subscription's next message until they are answered.
//!
//! Those of redelivered messages do, and those of last attempts. If the next message crashed the process first, the attempt would
//! count for a message that is done, again and again.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll},
};

use futures_util::task::AtomicWaker;

#[derive(Default)]
pub(crate) struct Pauses {
    count: AtomicUsize,
    subscription: AtomicWaker,
}

/// Lasts until it is dropped.
pub(crate) struct Pause(Arc<Pauses>);

impl Pauses {
    pub(crate) fn begin(self: &Arc<Self>) -> Pause {
        self.count.fetch_add(1, Ordering::SeqCst);
        Pause(Arc::clone(self))
    }

    /// Ready while there is none.
    pub(crate) fn poll_over(&self, cx: &mut Context<'_>) -> Poll<()> {
        let is_over = || self.count.load(Ordering::SeqCst) == 0;
        if is_over() {
            return Poll::Ready(());
        }
        self.subscription.register(cx.waker());
        if is_over() { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.0.count.fetch_sub(1, Ordering::SeqCst);
        self.0.subscription.wake();
    }
}
