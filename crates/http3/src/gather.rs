//! Lets calls that are ready at the same time share a packet. The server uses it too; it is no part of the client's API.
//!
//! tokio runs a task right after the one that woke it. So the task of a connection would send each small answer by itself.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

/// Runs a connection. Each time it is woken, the other tasks that are ready go first.
pub async fn gathering<F: Future>(connection: F) -> F::Output {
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
