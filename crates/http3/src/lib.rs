//! gRPC over HTTP/3: the wire-level code that BBQ's server and Rust client share. The API is internal to
//! them and may change in any version.
//!
//! h3 and h3-quinn run the connection: control streams, SETTINGS and GOAWAY. Request streams use
//! [`FrameReader`] and [`FrameWriter`] instead, because h3 buffers whole frames, treats a truncated frame as
//! the end of the body, and does not report that an idle stream was cancelled.
//!
//! Invariant: a dropped request stream is reset with an HTTP/3 error code. quinn alone would finish it
//! cleanly, which the peer would take for success.

mod black_hole;
mod close;
pub mod codec;
mod control;
pub mod fields;
pub mod gather;
mod huffman;
mod qpack;
mod reader;
pub mod udp;
mod varint;
mod writer;

pub use close::{ClosableCubic, close, quic_code};
pub use control::{ControlStreams, FieldLimit, passes_control_guard};
pub use reader::{ChunkSource, FrameHeader, FrameReader, ReadError};
pub use writer::FrameWriter;
