//! Lets calls that are ready at the same time share a packet. With QUIC, the yields cost more than they save.
//!
//! tokio runs a woken task right after the task that woke it (its LIFO slot). A connection's task would
//! therefore send each small response in a packet of its own, even when other tasks are about to write more.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

/// Drives `connection`, but yields after each wake-up so that other ready tasks can write first.
pub(super) async fn gather_writes<F: Future>(connection: F) -> F::Output {
    let mut connection = pin!(connection);
    loop {
        let mut was_polled = false;
        let ended_or_woken = poll_fn(|cx| {
            if std::mem::replace(&mut was_polled, true) {
                Poll::Ready(None)
            } else {
                connection.as_mut().poll(cx).map(Some)
            }
        });
        if let Some(output) = ended_or_woken.await {
            return output;
        }
        tokio::task::yield_now().await;
    }
}
