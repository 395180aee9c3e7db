//! Closes a QUIC connection so that the peer hears of it while the congestion window is full.
//!
//! quinn-proto 0.11.19 holds the close back until the window has room, and stops reading the acknowledgements that would make
//! room; the peer waits for its idle timeout. So the window opens when a connection closes. quinn's main branch needs none of
//! this: with the first release of it, quinn's own `close` does.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use quinn::VarInt;
use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// Makes the controllers of connections that [`close`] can close.
pub struct Closable;

impl ControllerFactory for Closable {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let cubic = Arc::new(CubicConfig::default()).build(now, current_mtu);
        Box::new(UntilClosed { cubic, closing: Arc::default() })
    }
}

/// Closes a connection so that its peer hears of it at once, however much is on its way.
pub fn close(connection: &quinn::Connection, code: VarInt, reason: &[u8]) {
    // This is a copy of the connection's controller; both have the same flag.
    if let Ok(controller) = connection.congestion_state().into_any().downcast::<UntilClosed>() {
        controller.closing.store(true, Ordering::Relaxed);
    }
    connection.close(code, reason);
}

/// Cubic, with an unlimited window once the connection closes.
struct UntilClosed {
    cubic: Box<dyn Controller>,
    closing: Arc<AtomicBool>,
}

impl Controller for UntilClosed {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_acked: Option<u64>) {
        self.cubic.on_end_acks(now, in_flight, app_limited, largest_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        if self.closing.load(Ordering::Relaxed) { u64::MAX } else { self.cubic.window() }
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { cubic: self.cubic.clone_box(), closing: Arc::clone(&self.closing) })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
