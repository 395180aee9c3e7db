//! HTTP/3 over quinn, for this client and for the server. It is no part of the client's API, and may change in any version.
//!
//! h3 runs the connection: control streams, SETTINGS and GOAWAY. The stream of a call is read and written here. h3 would buffer whole
//! frames, take a truncated one for the end of a body, and hide a cancel while nothing is written.
//!
//! Always true: no stream is dropped without an HTTP/3 code. quinn alone would send a clean end, which reads as success.

mod adapter;
mod control;
pub mod fields;
pub mod gather;
mod huffman;
pub mod packets;
mod prompt_close;
mod qpack;
mod reader;
mod static_table;
mod varint;
mod writer;

pub use adapter::ControlStreams;
pub use control::{FieldLimit, admits};
use h3::error::Code;
pub use prompt_close::Closable;
use quinn::VarInt;
pub use reader::{Chunks, Failure, FrameHead, FrameReader};
pub use writer::FrameWriter;

/// Use this and never quinn's own `close`, which may leave the peer waiting for its idle timeout.
pub fn close(connection: &quinn::Connection, code: Code, reason: &[u8]) {
    prompt_close::close(connection, wire(code), reason);
}

/// An HTTP/3 code as quinn takes it.
#[must_use]
pub fn wire(code: Code) -> VarInt {
    // All codes of HTTP/3 fit.
    VarInt::from_u64(code.value()).unwrap_or(VarInt::MAX)
}
