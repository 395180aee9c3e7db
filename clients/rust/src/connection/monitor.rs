//! The task beside each connection. It replaces the connection if it falls silent, and leaves HTTP/2 for
//! HTTP/3 once UDP works again.
//!
//! Silence alone cannot tell a broken path from a frozen process or a full queue on a slow link. So a silent
//! connection is only suspect, and new connections race against it. If the server is heard on the old one
//! first, nothing happens.
//!
//! Invariants:
//! - A connection is aborted here only after the server has answered on a newer one.
//! - The task keeps neither the connection nor the channel alive.

use std::future::pending;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, OptionFuture};
use tokio::time::sleep;

use super::ChannelInner;
use super::dial::{self, Dialed, Dialer, Event, Purpose};
use super::established::{NodeConnection, Protocol};
use super::nodes::Nodes;
use super::target::Address;
use crate::Transport;

/// The longest time between two looks at the connection's counters.
const SAMPLE_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// How long the old connection may still speak after a new one has won. A server that wakes from a freeze
/// answers both at once, and may delay an acknowledgement by 25 ms.
const LAST_CHANCE: Duration = Duration::from_millis(50);
/// The first and the longest delay before HTTP/3 is tried again.
const HTTP3_DELAY_MIN: Duration = Duration::from_secs(5);
const HTTP3_DELAY_MAX: Duration = Duration::from_secs(60);
/// How long HTTP/3 must work for the delay to start again from `HTTP3_DELAY_MIN`.
const HTTP3_STABLE_AFTER: Duration = Duration::from_secs(60);

/// The delay before HTTP/3 is tried again. It outlives connections, so that a path on which UDP works only
/// now and then does not make the client switch all the time.
#[derive(Default)]
pub(super) struct Http3Backoff {
    tries: AtomicU32,
}

impl Http3Backoff {
    fn delay(&self) -> Duration {
        let factor = 2_u32.saturating_pow(self.tries.load(Ordering::Relaxed));
        HTTP3_DELAY_MIN.saturating_mul(factor).min(HTTP3_DELAY_MAX)
    }
}

pub(super) fn spawn(channel: &Arc<ChannelInner>, connection: &Arc<NodeConnection>) {
    let node = &connection.node;
    let may_use_both = node.transport == Transport::Auto && matches!(node.address, Address::Tls { .. });
    let protocol = connection.transport.protocol();
    let sample_interval = (node.keep_alive() / 4).min(SAMPLE_INTERVAL_MAX);
    let monitor = Monitor { channel: Arc::downgrade(channel), connection: Arc::downgrade(connection) };
    tokio::spawn(async move {
        let prefer_http3 = async {
            match protocol {
                Protocol::Http2 if may_use_both => _ = monitor.return_to_http3().await,
                Protocol::Http3 => _ = monitor.reset_http3_backoff().await,
                Protocol::Http2 => {}
            }
            pending::<()>().await;
        };
        tokio::select! {
            _ = monitor.replace_when_silent(sample_interval) => {}
            () = prefer_http3 => {}
        }
    });
}

/// Its methods return `None` once the connection or the channel is gone.
struct Monitor {
    channel: Weak<ChannelInner>,
    connection: Weak<NodeConnection>,
}

impl Monitor {
    fn upgrade(&self) -> Option<(Arc<ChannelInner>, Arc<NodeConnection>)> {
        let connection = self.connection.upgrade().filter(|connection| !connection.aborted.is_cancelled())?;
        Some((self.channel.upgrade()?, connection))
    }

    /// Runs until the connection has ended or has been replaced.
    async fn replace_when_silent(&self, sample_interval: Duration) -> Option<()> {
        let mut silence = Silence::default();
        let mut race: Option<BoxFuture<'static, Dialed>> = None;
        loop {
            let winner = tokio::select! {
                () = sleep(sample_interval) => None,
                Some(winner) = OptionFuture::from(race.as_mut()) => Some(winner),
            };
            let (channel, connection) = self.upgrade()?;
            let transport = &connection.transport;
            // The other references are this function's, and the channel's.
            let has_calls = Arc::strong_count(&connection) > 1 + usize::from(channel.state().is(&connection));
            if !has_calls && !transport.is_alive() {
                return None;
            }
            let sample =
                Sample { heard: transport.traffic().heard, expects_reply: transport.expects_reply() };
            if silence.record(sample, sample_interval) < transport.reply_timeout() {
                race = None;
            } else if let Some(winner) = winner {
                tracing::debug!(url = connection.node.url, "replacing a silent connection");
                channel.replace(&connection, winner);
                connection.abort_as_silent();
                return Some(());
            } else if has_calls && race.is_none() {
                race = Some(dial_replacement(Arc::clone(&channel.nodes)).boxed());
            }
        }
    }

    /// Tries HTTP/3 until the channel uses it, and then tells this connection's subscriptions to move.
    async fn return_to_http3(&self) -> Option<()> {
        loop {
            let delay = self.upgrade()?.0.http3_backoff.delay();
            sleep(delay).await;
            if self.upgrade()?.0.protocol() != Some(Protocol::Http3) {
                self.try_http3().await?;
            }
            let (channel, connection) = self.upgrade()?;
            if channel.protocol() == Some(Protocol::Http3) {
                connection.superseded.cancel();
                return Some(());
            }
        }
    }

    async fn try_http3(&self) -> Option<()> {
        let node = {
            let (channel, _) = self.upgrade()?;
            channel.http3_backoff.tries.fetch_add(1, Ordering::Relaxed);
            channel.nodes.in_order().into_iter().next()?
        };
        if let Ok(dialed) = dial::connect_over_http3(node).await {
            let (channel, connection) = self.upgrade()?;
            channel.replace(&connection, dialed);
        }
        Some(())
    }

    async fn reset_http3_backoff(&self) -> Option<()> {
        sleep(HTTP3_STABLE_AFTER).await;
        self.upgrade()?.0.http3_backoff.tries.store(0, Ordering::Relaxed);
        Some(())
    }
}

async fn dial_replacement(nodes: Arc<Nodes>) -> Dialed {
    let mut dialer = Dialer::new();
    let winner = loop {
        match dialer.next().await {
            Event::Due => dialer.start(&nodes, Purpose::Replace),
            Event::Failed { .. } => {}
            Event::Connected(winner) => break winner,
        }
    };
    drop(dialer);
    sleep(LAST_CHANCE).await;
    winner
}

#[derive(Clone, Copy)]
struct Sample {
    heard: u64,
    expects_reply: bool,
}

/// Measures how long the server has owed a reply. It adds up sample intervals instead of reading a clock, so
/// the time in which this process was frozen does not count.
#[derive(Default)]
struct Silence {
    heard: u64,
    /// `None` while no reply is owed.
    duration: Option<Duration>,
}

impl Silence {
    /// Takes a sample that follows the previous one after `interval`, and returns the silence's duration.
    fn record(&mut self, sample: Sample, interval: Duration) -> Duration {
        self.duration = match self.duration {
            _ if sample.heard != self.heard => None,
            Some(duration) => Some(duration + interval),
            None => sample.expects_reply.then_some(Duration::ZERO),
        };
        self.heard = sample.heard;
        self.duration.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_counts_from_an_unanswered_send_until_any_sign_of_life() {
        let mut silence = Silence::default();
        let samples =
            [(1, true), (1, false), (1, false), (1, true), (1, false), (1, true), (2, false), (2, false)];
        let seconds = samples.map(|(heard, expects_reply)| {
            silence.record(Sample { heard, expects_reply }, Duration::from_secs(1)).as_secs()
        });
        assert_eq!(seconds, [0, 0, 0, 0, 1, 2, 0, 0]);
    }

    #[test]
    fn the_delay_before_http3_doubles_up_to_a_minute() {
        let delay = |tries| Http3Backoff { tries: AtomicU32::new(tries) }.delay().as_secs();
        assert_eq!([0, 1, 2, 3, 4, u32::MAX].map(delay), [5, 10, 20, 40, 60, 60]);
    }
}
