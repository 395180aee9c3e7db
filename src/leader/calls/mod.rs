//! The words between the leader and its callers: requests, answers and errors.

pub(crate) mod error;
pub(crate) mod notice;
pub(crate) mod obstacle;
pub(crate) mod parcel;
pub(crate) mod publish_call;
pub(crate) mod read;
pub(crate) mod receipts;
pub(crate) mod request;
