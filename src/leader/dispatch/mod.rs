//! Who gets the next message of a queue. A choice of the leader alone: it becomes state only through the grant that follows from it.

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
