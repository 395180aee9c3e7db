//! The windows and the stream limit of one QUIC connection, which grow with its traffic.
//!
//! Invariants:
//! - An unauthenticated connection keeps the small limits that it started with.
//! - The stream limit grows beyond [`FIRST_STREAM_LIMIT`] only as far as the connection's [`StreamTable`] does.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bbq_limits::{ReceiveWindow, SendWindow, StreamTable, TableFull};
use quinn::VarInt;
use tokio::time::Instant;

use crate::ListenerEnv;
use crate::quic::{QuicSettings, UNAUTHENTICATED_STREAMS, quinn_stream_limit};
use crate::slots::ConnectionSlot;

/// The factor by which the stream limit grows. It is not granted at once, because quinn allocates for every
/// stream that the peer may open.
const STREAM_GROWTH: u32 = 4;
/// The stream limit of a connection that has just authenticated, which is part of the connection's fixed cost.
const FIRST_STREAM_LIMIT: u32 = UNAUTHENTICATED_STREAMS * STREAM_GROWTH;
/// The memory that a connection keeps for each stream within its limit, in bytes.
const STREAM_BYTES: u64 = 700;
/// The limit grows if the peer opens half as many streams within this time.
const BUSY_TIME: Duration = Duration::from_secs(1);

pub(super) struct FlowControl {
    connection: quinn::Connection,
    slot: Arc<ConnectionSlot>,
    pub(super) receive: Arc<ReceiveWindow>,
    pub(super) send: SendWindow,
    pub(super) table: StreamTable,
    streams_max: u32,
    streams: Mutex<StreamLimit>,
}

struct StreamLimit {
    /// How many concurrent calls the peer can make.
    calls: u32,
    /// How many streams it has opened since `period_start`.
    opened: u32,
    period_start: Instant,
}

impl FlowControl {
    /// The caller must also run [`Self::run`].
    pub(super) fn new(
        connection: &quinn::Connection,
        slot: Arc<ConnectionSlot>,
        settings: &QuicSettings,
        env: &ListenerEnv,
    ) -> Self {
        let pool = &env.windows;
        let receiver = connection.clone();
        let sender = connection.clone();
        let receive = ReceiveWindow::new(
            pool,
            slot.owner(),
            settings.window_bounds(settings.connection_window_bytes),
            settings.stream_window_bytes.into(),
            Box::new(move |bytes| {
                receiver.set_receive_window(VarInt::from_u64(bytes).unwrap_or(VarInt::MAX));
            }),
        );
        let send = SendWindow::new(
            pool,
            slot.owner(),
            settings.window_bounds(settings.send_window_bytes),
            Box::new(move |bytes| sender.set_send_window(bytes)),
        );
        let streams_max = settings.streams_max;
        let streams = StreamLimit {
            calls: streams_max.min(UNAUTHENTICATED_STREAMS),
            opened: 0,
            period_start: Instant::now(),
        };
        let table = StreamTable::new(&env.streams, slot.owner(), STREAM_BYTES);
        Self {
            connection: connection.clone(),
            slot,
            receive,
            send,
            table,
            streams_max,
            streams: streams.into(),
        }
    }

    /// Raises the limits when the connection authenticates, and then maintains the send window.
    pub(super) async fn run(&self) -> Infallible {
        self.slot.authenticated().await;
        self.receive.announce();
        _ = self.grow(&mut self.streams.lock().unwrap_or_else(PoisonError::into_inner));
        self.send.follow_demand(|| self.connection.stats().udp_tx.bytes).await
    }

    /// Records that the peer has opened a stream while `calls` others are in flight.
    ///
    /// Fails if the limit cannot grow, and the stream is among the last quarter that the limit allows. Streams that
    /// last would otherwise leave the peer none for its acks.
    pub(super) fn record_stream(&self, calls: usize) -> Result<(), TableFull> {
        let mut limit = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        if limit.calls == self.streams_max || !self.slot.is_authenticated() {
            return Ok(());
        }
        limit.opened += 1;
        // A finished call keeps its stream for another round trip, so the rate of calls counts too.
        let is_period_over = limit.opened >= limit.calls / 2;
        let is_busy = is_period_over && limit.period_start.elapsed() < BUSY_TIME;
        if is_period_over {
            (limit.opened, limit.period_start) = (0, Instant::now());
        }
        if calls >= limit.calls as usize / 2 || (is_busy && self.table.is_share_plentiful()) {
            let grown = self.grow(&mut limit);
            if calls >= limit.calls as usize / 4 * 3 {
                return grown;
            }
        }
        Ok(())
    }

    fn grow(&self, limit: &mut StreamLimit) -> Result<(), TableFull> {
        let calls = limit.calls.saturating_mul(STREAM_GROWTH).min(self.streams_max);
        if calls > FIRST_STREAM_LIMIT {
            self.table.grow_to(calls.into())?;
        }
        limit.calls = calls;
        self.connection.set_max_concurrent_bi_streams(quinn_stream_limit(calls));
        Ok(())
    }
}
