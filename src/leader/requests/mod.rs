//! Calls that neither publish nor wait for messages. `leases` has ack, nack and extend.

pub(crate) mod explain;
pub(crate) mod leases;
pub(crate) mod queues;
pub(crate) mod single_messages;
pub(crate) mod topics;
