//! Updates from the server for the screen.

use std::collections::HashSet;

use bbq_client::proto;

#[derive(Debug)]
pub(super) enum ServerUpdate {
    Report(proto::WatchStatsResponse),
    Paused(HashSet<String>),
    /// No report comes, and why.
    Lost(String),
    Details(Box<Details>),
    Explained(u64, proto::ExplainDeliveryResponse),
    Done(String),
    Failed(String),
}

/// One queue in detail.
#[derive(Debug)]
pub(super) struct Details {
    pub(super) look: MessageFilter,
    pub(super) queue: proto::Queue,
    pub(super) explanation: proto::ExplainDeliveryResponse,
    pub(super) messages: Vec<proto::PeekedMessage>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MessageFilter {
    pub(super) queue: String,
    pub(super) state: proto::MessageState,
}
