//! Who a caller is, and what it may do: tokens, JWTs, client certificates and their grants.
//!
//! The server's auth layer and the SQS endpoint pass a call's credentials to the [`Authenticator`], and get an
//! [`identity::Identity`].

mod authenticator;
pub mod forwarded;
pub mod identity;
pub mod jwt;
mod signal;
pub mod tokens;

pub use authenticator::{Authenticator, Credentials};
pub use signal::AbortSignal;
