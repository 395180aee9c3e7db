//! The requests that inspect a queue's messages and leases.

use bbq_types::{QueueName, Sequence, Timestamp};

use super::types::{LeaseView, MessageState, PeekedMessage, Waiting};
use super::waiting_since;
use crate::admin::peek;
use crate::batch::{Outgoing, prepare_response};
use crate::call::{Page, PageRequest};
use crate::error::BrokerError;
use crate::handle::{Handle, requests};
use crate::request::{Context, FeatureRequest};

requests! {
    /// A request that reads messages or leases, and changes nothing.
    enum PeekRequest;

    /// Lists messages in sequence order, optionally only those in one state. A page has at most `bytes` of
    /// content unless it is a single message. It may be short, or even empty, without being the last.
    Peek => pub fn peek(
        queue: QueueName, page_request: PageRequest<Sequence>, filter: Option<MessageState>, bytes: usize
    ) -> Page<PeekedMessage, Sequence>;
    /// Like [`peek`](Self::peek), for the messages that have failed or died and are not leased.
    PeekFailed => pub fn peek_failed(
        queue: QueueName, page_request: PageRequest<Sequence>, bytes: usize
    ) -> Page<PeekedMessage, Sequence>;
    /// Returns those of the given messages that exist. The page has at most `bytes` of content unless it is a
    /// single message.
    Find => pub fn find(
        queue: QueueName, sequences: Vec<Sequence>, bytes: usize
    ) -> Page<PeekedMessage, Sequence>;
    Oldest => fn peek_oldest(queue: QueueName, among: Waiting) -> Page<PeekedMessage, Sequence>;
    /// Lists leases in sequence order. A page may be short, or even empty, without being the last.
    Leases => pub fn leases(
        queue: QueueName, page_request: PageRequest<Sequence>
    ) -> Page<LeaseView, Sequence>;
}

impl FeatureRequest for PeekRequest {
    fn run(self: Box<Self>, context: Context<'_>) -> Option<Outgoing> {
        let Context { state, batch, .. } = context;
        let response = match *self {
            Self::Peek { queue, page_request, filter, bytes, reply } => {
                peek::plan_for_queue(state, &queue, reply, |store, queue| {
                    peek::plan_page(store, queue, &page_request, filter, bytes)
                })
            }
            Self::PeekFailed { queue, page_request, bytes, reply } => {
                peek::plan_for_queue(state, &queue, reply, |store, queue| {
                    peek::plan_failed(store, queue, &page_request, bytes)
                })
            }
            Self::Find { queue, sequences, bytes, reply } => {
                peek::plan_for_queue(state, &queue, reply, |store, queue| {
                    peek::plan_find(store, queue, &sequences, bytes)
                })
            }
            Self::Oldest { queue, among, reply } => {
                peek::plan_for_queue(state, &queue, reply, |store, queue| {
                    peek::plan_oldest(store, queue, among)
                })
            }
            Self::Leases { queue, page_request, reply } => {
                batch.count_listing();
                prepare_response(
                    reply,
                    state.queue_by_name(&queue).map(|queue| peek::list_leases(queue, &page_request)),
                )
            }
        };
        Some(response)
    }

    fn reads_messages(&self) -> bool {
        !matches!(self, Self::Leases { .. })
    }
}

impl Handle {
    /// When the oldest waiting message first became ready: its publish time, or the end of its delay.
    pub async fn oldest(&self, queue: QueueName, among: Waiting) -> Result<Option<Timestamp>, BrokerError> {
        let read = async {
            let page = self.peek_oldest(queue.clone(), among).await?;
            let now = self.clock().now();
            Ok(page.items.iter().map(|peeked| waiting_since(peeked, now)).min())
        };
        self.share_oldest_read(queue.clone(), among, read).await
    }
}
