//! The `[limits]` section of the configuration.
//!
//! The services enforce the limits on a single request, and the middleware enforces those that span calls. A
//! *shared* limit is divided between callers, which are identified by the name of their access token. A
//! caller may use at most as much as remains free, so a lone caller gets half of the limit.

use bbq_api::proto;
use bbq_types::{MemoryBudget, cap};
use serde::{Deserialize, Serialize};

/// Limits on requests and concurrent calls.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct RequestLimits {
    /// The maximum size of a message body, in bytes. Default: 4,000 KiB, so that a delivery fits gRPC's default limit of
    /// 4 MiB, also with attributes and as a dead letter. For larger messages, generated clients must raise that limit.
    pub message_bytes: usize,
    /// The maximum size of a request, in bytes. Default: 16 MiB, and less if `memory` is below
    /// 224 MiB.
    pub request_bytes: usize,
    /// The maximum number of messages or receipts per request. Default: 10,000. Larger batches delay other
    /// calls.
    pub batch_items: usize,
    /// The idle time after which a stream sends an empty response to keep proxies from closing the stream, in
    /// milliseconds. Default: 30 s. 0 disables the empty responses.
    pub stream_keep_alive_ms: u64,
    /// The maximum age of a connection, in milliseconds, with 10 % jitter. Reconnecting lets a load balancer
    /// rebalance long-lived streams. Default: 0, which means no limit.
    pub connection_age_ms: u64,
    /// The largest `max_in_flight` that a subscriber may request, at least 100. Default: 10,000.
    pub in_flight_messages: u32,
    /// How long a client may take for its handshake, and for the headers of its first request, in milliseconds.
    /// Default: 10 s. A connection that has made no authenticated call after twice that time is closed.
    pub handshake_timeout_ms: u64,
    /// How long an upload may stall before the server aborts the call, in milliseconds. Default: 30 s.
    pub upload_idle_ms: u64,
    /// How long an HTTP/1.1 connection to the API or the SQS endpoint may be idle, in milliseconds. A request fails if it
    /// crosses the server's close, so keep this above the idle time of your load balancer. Default: 620 s, for Google's
    /// 600 s.
    pub http1_idle_ms: u64,
    /// The largest `max_in_flight_bytes` that a subscriber may request. Default: 256 MiB.
    #[serde(skip)]
    pub in_flight_bytes: u64,
    /// The number of authenticated calls in flight, including streams (shared). Default: 40,000. Each uses a
    /// few KiB.
    #[serde(skip)]
    pub calls: usize,
    /// The number of health calls in flight, and that of KEDA's calls. Reflection gets a sixteenth of it.
    /// At the limit, a new call evicts the oldest call of the IP address that has the most calls.
    #[serde(skip)]
    pub unauthenticated_calls: usize,
    /// Extra capacity for admins' `AdminService` calls once `calls` is exhausted (shared). Default: 16.
    #[serde(skip)]
    pub admin_calls: usize,
}

impl RequestLimits {
    /// Sizes the limits on memory for `budget`.
    pub fn fit(&mut self, budget: MemoryBudget) {
        // A size that the operator chose is not lowered. If it does not fit, that is an error.
        if self.request_bytes == Self::default().request_bytes {
            cap(&mut self.request_bytes, Self::request_bytes_max(budget));
        }
        cap(&mut self.calls, budget.connections() / 4096);
        cap(&mut self.unauthenticated_calls, budget.connections() / (128 << 10));
    }

    /// The largest `request_bytes` that `budget` allows, in whole MiB.
    #[must_use]
    pub fn request_bytes_max(budget: MemoryBudget) -> u64 {
        (budget.requests() / 7 * 3) >> 20 << 20
    }

    /// The limits for a request that may have been accepted under higher ones.
    pub(super) fn for_repeats(&self) -> Self {
        let batch_items = self.batch_items.max(Self::default().batch_items);
        Self { message_bytes: self.request_bytes, batch_items, ..self.clone() }
    }

    /// The limits that `GetServer` reports.
    pub(super) fn to_proto(&self) -> proto::ServerLimits {
        let to_u64 = |size: usize| u64::try_from(size).unwrap_or(u64::MAX);
        proto::ServerLimits {
            message_bytes: to_u64(self.message_bytes),
            request_bytes: to_u64(self.request_bytes),
            batch_items: to_u64(self.batch_items),
            in_flight_messages: self.in_flight_messages,
            in_flight_bytes: self.in_flight_bytes,
        }
    }
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self {
            message_bytes: 4000 << 10,
            request_bytes: bbq_api::REQUEST_BYTES_DEFAULT,
            upload_idle_ms: 30_000,
            http1_idle_ms: bbq_transport::h2::H2Settings::default().http1_idle_ms,
            handshake_timeout_ms: 10_000,
            batch_items: 10_000,
            stream_keep_alive_ms: 30_000,
            connection_age_ms: 0,
            in_flight_messages: 10_000,
            in_flight_bytes: 256 << 20,
            calls: 40_000,
            unauthenticated_calls: 512,
            admin_calls: 16,
        }
    }
}
