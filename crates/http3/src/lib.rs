//! Connects the `h3` crate to quinn, for BBQ's server and Rust client. The API is internal to them and may change
//! in any version.
//!
//! h3 encodes and decodes every request and response. [`Connection`] gives it h3-quinn's unidirectional streams.
//! [`RequestStream`] replaces h3-quinn's bidirectional ones, which cannot report that the peer has cancelled an
//! idle stream. All input passes a [`FrameGuard`] on its way to h3.
//!
//! Invariant: a dropped request stream is reset with an HTTP/3 error code. quinn alone would finish it
//! cleanly, which the peer would take for success.

mod black_hole;
mod burst;
mod close;
pub mod codec;
mod connection;
mod failure;
mod guard;
mod stream;
pub mod udp;

pub use close::{ClosableCubic, close, quic_code};
pub use connection::{Connection, Opener};
pub use failure::StreamFailure;
pub use guard::FrameGuard;
pub use stream::{RecvHalf, RequestStream, SendHalf, SendHandle};

/// The cryptography of all TLS connections, over QUIC and TCP. It is independent of the process's default provider.
#[must_use]
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but aws-lc-rs is a large build of C code"
)]
pub fn crypto_provider() -> std::sync::Arc<quinn::rustls::crypto::CryptoProvider> {
    quinn::rustls::crypto::ring::default_provider().into()
}
