//! Keeps application code that blocks its thread from starving the heartbeats.
//!
//! Tokio polls many ready tasks before it looks at sockets and timers. Handlers that each block for a fraction
//! of a lease would run back to back, and together outlast the lease and the server's keepalive timeout.
//!
//! Invariant: after application code has held a thread for `TURN_MAX`, that thread does I/O before it runs more.

use std::cell::Cell;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::Instant;

/// Code that runs this long without yielding counts as blocking.
const TURN_MAX: Duration = Duration::from_millis(10);
/// Each yield lets the runtime run its ready tasks and poll for I/O. It takes several to read the answer to one
/// heartbeat and write the next.
const YIELDS: usize = 8;

type Pause = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;

thread_local! {
    /// When a handler began to block this thread, if the thread has done no I/O since.
    static BLOCKED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Runs `handler`, but does not poll it directly after a handler has blocked the thread.
pub(crate) async fn paced(handler: impl Future<Output = ()>) {
    let mut handler = pin!(handler);
    let mut pause: Option<Pause> = None;
    std::future::poll_fn(|cx| {
        if pause.is_some() || BLOCKED_AT.get().is_some() {
            ready!(pause.get_or_insert_with(|| Box::pin(until_unblocked())).as_mut().poll(cx));
            pause = None;
        }
        let polled_at = Instant::now();
        let poll = handler.as_mut().poll(cx);
        if polled_at.elapsed() >= TURN_MAX {
            BLOCKED_AT.set(Some(polled_at));
        }
        poll
    })
    .await;
}

async fn until_unblocked() {
    while let Some(blocked_at) = BLOCKED_AT.get() {
        yield_to_io().await;
        // Another handler may have blocked the thread again meanwhile.
        if BLOCKED_AT.get() == Some(blocked_at) {
            BLOCKED_AT.set(None);
        }
    }
}

async fn yield_to_io() {
    for _ in 0..YIELDS {
        tokio::task::yield_now().await;
    }
}

/// Paces the loop over a subscription, which would never yield while messages are waiting.
#[derive(Default)]
pub(crate) struct Turn {
    began_at: Option<Instant>,
    pause: Option<Pause>,
}

impl Turn {
    /// Notes that the application gets a message.
    pub(crate) fn begin(&mut self) {
        self.began_at.get_or_insert_with(Instant::now);
    }

    /// Ready when the application may get another message.
    pub(crate) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.began_at.is_some_and(|began_at| began_at.elapsed() >= TURN_MAX) {
            ready!(self.pause.get_or_insert_with(|| Box::pin(yield_to_io())).as_mut().poll(cx));
            *self = Self::default();
        }
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    /// Blocks the thread, and leaves a timer that is due. Panics if that of the previous call has not fired.
    fn block(is_timer_pending: &Arc<AtomicBool>) {
        assert!(!is_timer_pending.swap(true, Ordering::Relaxed), "the runtime has not polled its timers");
        let timer = tokio::time::sleep(TURN_MAX / 2);
        let is_timer_pending = Arc::clone(is_timer_pending);
        tokio::spawn(async move {
            timer.await;
            is_timer_pending.store(false, Ordering::Relaxed);
        });
        std::thread::sleep(TURN_MAX);
    }

    #[tokio::test]
    async fn timers_fire_between_blocking_handlers_even_if_they_await_first() {
        let is_timer_pending = Arc::new(AtomicBool::new(false));
        let mut handlers = tokio::task::JoinSet::new();
        for _ in 0..8 {
            let is_timer_pending = Arc::clone(&is_timer_pending);
            handlers.spawn(paced(async move {
                tokio::task::yield_now().await;
                block(&is_timer_pending);
            }));
        }
        handlers.join_all().await;
    }

    #[tokio::test]
    async fn timers_fire_between_the_iterations_of_a_blocking_loop() {
        let is_timer_pending = Arc::new(AtomicBool::new(false));
        let mut turn = Turn::default();
        for _ in 0..3 {
            std::future::poll_fn(|cx| turn.poll_ready(cx)).await;
            turn.begin();
            block(&is_timer_pending);
        }
    }
}
