//! Selects messages of a queue for `PeekMessages`, `DeleteMessages` and `PromoteMessages`.
//!
//! A request selects by sequence number or by filter. A filter scans a bounded part of the queue per call and
//! returns a page token, so that a large queue cannot monopolize the broker.

use std::collections::HashMap;

use bbq_types::{Attributes, QueueName, Sequence};
use tonic::Status;

use super::status::InvalidField;
use super::validate::{PAGE_BYTES, PAGE_MAX};
use super::{Services, proto, validate, wire};
use crate::broker::{MessageState, Page, PageRequest, PeekedMessage, SelectedMessage, attribute};

/// The maximum number of pages that one call scans without finding a match.
const SCAN_PAGES_MAX: usize = 10;

#[derive(Debug)]
pub(super) struct Filter {
    state: Option<MessageState>,
    attributes: Attributes,
}

impl Filter {
    pub(super) fn new(
        field: &str,
        state: i32,
        attributes: HashMap<String, String>,
    ) -> Result<Self, InvalidField> {
        let state = match proto::MessageState::try_from(state) {
            Ok(proto::MessageState::Unspecified) => None,
            Ok(proto::MessageState::Ready) => Some(MessageState::Ready),
            Ok(proto::MessageState::Delayed) => Some(MessageState::Delayed),
            Ok(proto::MessageState::Leased) => Some(MessageState::Leased),
            Ok(proto::MessageState::Blocked) => Some(MessageState::Blocked),
            Ok(proto::MessageState::Dead) => Some(MessageState::Dead),
            Err(unknown) => return Err(InvalidField::new(format!("{field}state"), unknown.to_string())),
        };
        let attributes = validate::match_attributes(&format!("{field}attributes"), attributes)?;
        Ok(Self { state, attributes })
    }

    fn matches(&self, peeked: &PeekedMessage) -> bool {
        let Self { attributes, .. } = self;
        let message = (!attributes.is_empty()).then(|| peeked.message.content.message());
        message.is_none_or(|message| {
            attributes.iter().all(|(key, value)| attribute(&message, key).as_ref() == Some(value))
        })
    }
}

/// The fields of a request that select messages.
pub(super) struct Selection {
    pub(super) sequences: Vec<u64>,
    pub(super) filter: Option<proto::MessageFilter>,
    pub(super) page_token: String,
}

impl Services {
    /// Returns a page of matching messages. The page can be empty without being the last.
    pub(super) async fn matching(
        &self,
        queue: &QueueName,
        filter: &Filter,
        window: PageRequest<Sequence>,
    ) -> Result<Page<PeekedMessage, Sequence>, Status> {
        if filter.attributes.is_empty() {
            return Ok(self.broker.peek(queue.clone(), window, filter.state, PAGE_BYTES).await?);
        }
        let mut page = Page { items: Vec::new(), next: Some(window.from) };
        for _ in 0..SCAN_PAGES_MAX {
            let Some(from) = page.next.filter(|_| page.items.is_empty()) else { break };
            let part = PageRequest { from, count: PAGE_MAX as usize };
            let scanned = self.broker.peek(queue.clone(), part, filter.state, PAGE_BYTES).await?;
            let mut found = scanned.items.into_iter().filter(|peeked| filter.matches(peeked));
            page.items = found.by_ref().take(window.count).collect();
            page.next = found.next().map_or(scanned.next, |more| Some(more.message.sequence));
        }
        Ok(page)
    }

    /// Resolves a selection to messages, and returns them with the next page token.
    async fn select(
        &self,
        queue: &QueueName,
        selection: Selection,
    ) -> Result<(Vec<SelectedMessage>, String), Status> {
        let Selection { sequences, filter, page_token } = selection;
        if let Some(proto::MessageFilter { state, attributes }) = filter {
            if !sequences.is_empty() {
                return Err(InvalidField::new("filter", "set either sequences or filter, not both").into());
            }
            let filter = Filter::new("filter.", state, attributes)?;
            if filter.state.is_none() && filter.attributes.is_empty() {
                let problem =
                    "set a state or attributes; PurgeQueue (`bbq queue purge`) deletes all messages";
                return Err(InvalidField::new("filter", problem).into());
            }
            let page =
                self.matching(queue, &filter, validate::window(&page_token, PAGE_MAX, PAGE_MAX)?).await?;
            return Ok((page.items.iter().map(pick).collect(), wire::page_token(page.next)));
        }
        validate::count("sequences", sequences.len(), self.limits.batch_items)?;
        let mut candidates = Vec::new();
        self.find(queue, sequences, |peeked| candidates.push(pick(&peeked))).await?;
        Ok((candidates, String::new()))
    }

    pub(super) async fn delete_selected(
        &self,
        queue: QueueName,
        selection: Selection,
    ) -> Result<proto::DeleteMessagesResponse, Status> {
        let (candidates, next_page_token) = self.select(&queue, selection).await?;
        let deleted =
            if candidates.is_empty() { 0 } else { self.broker.delete_messages(queue, candidates).await? };
        Ok(proto::DeleteMessagesResponse { deleted, next_page_token })
    }

    pub(super) async fn promote_selected(
        &self,
        queue: QueueName,
        selection: Selection,
    ) -> Result<proto::PromoteMessagesResponse, Status> {
        let (candidates, next_page_token) = self.select(&queue, selection).await?;
        let sequences: Vec<_> = candidates.into_iter().map(|pick| pick.sequence).collect();
        let promoted =
            if sequences.is_empty() { 0 } else { self.broker.promote_messages(queue, sequences).await? };
        Ok(proto::PromoteMessagesResponse { promoted, next_page_token })
    }

    /// Calls `found` for each of `sequences` that is in the queue, in ascending order.
    pub(super) async fn find(
        &self,
        queue: &QueueName,
        sequences: Vec<u64>,
        mut found: impl FnMut(PeekedMessage),
    ) -> Result<(), Status> {
        let mut remaining: Vec<_> = sequences.into_iter().map(Sequence).collect();
        remaining.sort_unstable();
        remaining.dedup();
        while !remaining.is_empty() {
            let page = self.broker.find(queue.clone(), remaining.clone(), PAGE_BYTES).await?;
            page.items.into_iter().for_each(&mut found);
            remaining.retain(|&sequence| page.next.is_some_and(|next| sequence >= next));
        }
        Ok(())
    }
}

fn pick(peeked: &PeekedMessage) -> SelectedMessage {
    let PeekedMessage { message, sub_queue, .. } = peeked;
    SelectedMessage { sequence: message.sequence, size: message.content.size(), sub_queue: *sub_queue }
}
