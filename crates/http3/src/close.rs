//! Closes a QUIC connection promptly, even while its congestion window is full.
//!
//! quinn-proto 0.11.19 holds CONNECTION_CLOSE back until the window has space, but stops processing the
//! acknowledgements that would free space, so the peer waits for its idle timeout (quinn issue 2785). As a
//! workaround, our congestion controller makes the window unlimited on close. Remove the workaround once
//! quinn releases its fix.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use h3::error::Code;
use quinn::VarInt;
use quinn::congestion::{Controller, ControllerFactory};
use quinn_proto::RttEstimator;

use crate::black_hole::BlackHoleCubic;

/// The congestion controller factory that [`close`] relies on. Until the close, its controllers are Cubic.
pub struct ClosableCubic;

impl ControllerFactory for ClosableCubic {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let cubic = BlackHoleCubic::new(now, current_mtu);
        Box::new(CubicUntilClosed { cubic, closing: Arc::default() })
    }
}

/// Closes `connection` and notifies the peer immediately. Always use this instead of quinn's `close`.
pub fn close(connection: &quinn::Connection, code: Code, reason: &[u8]) {
    // `congestion_state` returns a clone of the controller, which shares the `closing` flag.
    if let Ok(controller) = connection.congestion_state().into_any().downcast::<CubicUntilClosed>() {
        controller.closing.store(true, Ordering::Relaxed);
    }
    connection.close(quic_code(code), reason);
}

/// Converts an HTTP/3 error code to quinn's type.
#[must_use]
pub fn quic_code(code: Code) -> VarInt {
    // Every HTTP/3 code is below 2^62.
    VarInt::from_u64(code.value()).unwrap_or(VarInt::MAX)
}

/// Cubic, with an unlimited window once the connection closes.
struct CubicUntilClosed {
    cubic: BlackHoleCubic,
    closing: Arc<AtomicBool>,
}

impl Controller for CubicUntilClosed {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.cubic.on_sent(now, bytes, last_packet_number);
        crate::burst::fit_to_window(self.cubic.window());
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
        Box::new(Self { cubic: self.cubic.clone(), closing: Arc::clone(&self.closing) })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
