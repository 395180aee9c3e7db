//! The bounds of what may be asked.

use serde::{Deserialize, Serialize};

use super::proto;

/// The bounds of what may be asked.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct RequestLimits {
    /// The largest body, in bytes. Stock clients take answers of 4 MiB; larger bodies need clients that are told so.
    pub message_bytes: usize,
    /// The largest request, in bytes. Each call under way may hold that much memory.
    pub request_bytes: usize,
    /// The most messages of a publish, and receipts of a settlement. More make calls that hold up others.
    pub batch_items: usize,
    /// After how long without a message a stream gets an empty one, in milliseconds; 0 for never. Proxies close streams that are
    /// silent for minutes, and the work of their consumers goes to others.
    pub stream_heartbeat_ms: u64,
    /// After how long the server asks clients to connect anew, in milliseconds, a tenth more or less; 0 for never. Load balancers
    /// spread connections, not the streams in them.
    pub connection_age_ms: u64,
    /// The most messages that a stream may ask to hold. More cost memory for each stream.
    pub in_flight_messages: u32,
    /// The most bytes of requests under way at once, of which each caller may have as many as are left for others. They lie in
    /// memory until their calls are answered.
    pub upload_bytes: usize,
    /// How long a request may pause, in milliseconds, before it is refused. Raising it lets dead ones hold their place longer.
    pub upload_idle_ms: u64,
    /// The most bytes that a stream may ask to hold. They may lie in memory until the client takes them.
    pub in_flight_bytes: u64,
    /// The most calls under way at once, streams among them, of which each caller may have as many as are left for others. Each
    /// costs some KiB.
    pub calls: usize,
    /// The most calls under way at once that need no token: health and reflection. They take no room from the others; one more
    /// ends the oldest of the address that has the most.
    pub unauthenticated_calls: usize,
    /// The most calls to the `AdminService` that admins may have under way beyond `calls`. More let them take more room.
    pub admin_calls: usize,
}

impl RequestLimits {
    /// Those that a client has to keep to.
    pub(super) fn shown(&self) -> proto::ServerLimits {
        let size = |size: usize| u64::try_from(size).unwrap_or(u64::MAX);
        proto::ServerLimits {
            message_bytes: size(self.message_bytes),
            request_bytes: size(self.request_bytes),
            batch_items: size(self.batch_items),
            in_flight_messages: self.in_flight_messages,
            in_flight_bytes: self.in_flight_bytes,
        }
    }
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self {
            message_bytes: 4 << 20,
            request_bytes: 16 << 20,
            upload_bytes: 512 << 20,
            upload_idle_ms: 30_000,
            batch_items: 10_000,
            stream_heartbeat_ms: 30_000,
            connection_age_ms: 0,
            in_flight_messages: 10_000,
            in_flight_bytes: 256 << 20,
            calls: 40_000,
            unauthenticated_calls: 512,
            admin_calls: 16,
        }
    }
}
