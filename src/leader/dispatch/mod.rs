//! Picks the consumer for the next message of a queue. Only the leader decides this: it becomes state through the grant that follows.

mod dealer;
mod takers;
mod unsent;
mod unsent_shares;

pub use dealer::Dealer;
pub use takers::{Among, Dispatch};
pub use unsent::{Unsent, UnsentOfOwner};
pub(crate) use unsent_shares::UnsentShares;

#[cfg(test)]
mod tests;
