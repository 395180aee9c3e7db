//! The shares of limited resources that callers, token names and namespaces hold.

pub(crate) mod caller_shares;
pub(crate) mod name_shares;
mod places;
mod pool;
pub(crate) mod publisher_shares;
pub(crate) mod quotas;
pub(crate) mod room;
pub(crate) mod unsaved;

pub use places::{Place, Places};
pub use pool::{NoRoom, Pool, Share};
