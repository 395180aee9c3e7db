//! BBQ's public interface: the protobuf API, its errors, and the names of the metrics.
//!
//! The server implements this API. The SQS endpoint and the web page are adapters that call it.

pub mod bounds;
pub mod buffers;
pub mod codec;
pub mod local;
pub mod metric_specs;
pub mod reason;
pub mod rejection;
mod shape;
pub mod status;

/// The messages generated from `proto/`.
#[allow(clippy::all, clippy::pedantic, reason = "generated code")]
pub mod proto {
    tonic::include_proto!("bbq.v1");

    /// The encoded descriptor set of all services, for reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/bbq.bin"));
}

/// The default of `limits.request_bytes`, the maximum size of a request.
pub const REQUEST_BYTES_DEFAULT: usize = 16 << 20;
/// The maximum total size of a message's attribute keys and values.
pub const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// Whether the server adds this attribute, to a dead letter or to the message of a schedule.
///
/// A publish drops such attributes, so that a received message can be published again but cannot pass for a
/// dead letter or for a schedule's message.
#[must_use]
pub fn is_server_attribute(key: &str) -> bool {
    key.starts_with("bbq-dead-letter-") || matches!(key, "bbq-schedule" | "bbq-scheduled-at")
}
