//! Selects messages of a queue for `PeekMessages`, `DeleteMessages` and `PromoteMessages`.
//!
//! A request selects by sequence number or by filter. A filter scans a bounded part of the queue per call and
//! returns a page token, so that a large queue cannot monopolize the broker.

use std::collections::{BTreeSet, HashMap};

use bbq_broker::{MessageState, Page, PageRequest, PeekedMessage, SelectedMessage, attribute};
use bbq_types::{Attributes, QueueName, Sequence};
use tonic::Status;

use crate::service::status::InvalidField;
use crate::service::validate::{PAGE_BYTES_MAX, PAGE_SIZE_MAX};
use crate::service::{Services, proto, validate, wire};

/// The maximum number of pages that one call scans without finding a match.
const SCAN_PAGES_MAX: usize = 10;

#[derive(Debug)]
pub(super) struct Filter {
    state: Option<MessageState>,
    attributes: Attributes,
}

impl Filter {
    pub(super) fn new(
        field_prefix: &str,
        state: i32,
        attributes: HashMap<String, String>,
    ) -> Result<Self, InvalidField> {
        let state = match proto::MessageState::try_from(state) {
            Ok(proto::MessageState::Unspecified) => None,
            Ok(proto::MessageState::Ready) => Some(MessageState::Ready),
            Ok(proto::MessageState::Scheduled) => Some(MessageState::Scheduled),
            Ok(proto::MessageState::Retrying) => Some(MessageState::Retrying),
            Ok(proto::MessageState::Leased) => Some(MessageState::Leased),
            Ok(proto::MessageState::Blocked) => Some(MessageState::Blocked),
            Ok(proto::MessageState::Dead) => Some(MessageState::Dead),
            Err(unknown) => {
                return Err(InvalidField::new(format!("{field_prefix}state"), unknown.to_string()));
            }
        };
        let attributes = validate::parse_attribute_filter(&format!("{field_prefix}attributes"), attributes)?;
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

/// What one call found for a [`Selection`].
struct Selected {
    messages: Vec<SelectedMessage>,
    /// The listed sequences that are not in the queue.
    missing: Vec<u64>,
    next_page_token: String,
}

impl Services {
    /// Returns a page of matching messages. The page can be empty without being the last.
    pub(super) async fn peek_matching(
        &self,
        queue: &QueueName,
        filter: &Filter,
        page_request: PageRequest<Sequence>,
    ) -> Result<Page<PeekedMessage, Sequence>, Status> {
        if filter.attributes.is_empty() {
            return Ok(self.broker.peek(queue.clone(), page_request, filter.state, PAGE_BYTES_MAX).await?);
        }
        let mut page = Page { items: Vec::new(), next: Some(page_request.from) };
        for _ in 0..SCAN_PAGES_MAX {
            let Some(from) = page.next.filter(|_| page.items.is_empty()) else { break };
            let scan_request = PageRequest { from, count: PAGE_SIZE_MAX as usize };
            let scanned = self.broker.peek(queue.clone(), scan_request, filter.state, PAGE_BYTES_MAX).await?;
            let mut matches = scanned.items.into_iter().filter(|peeked| filter.matches(peeked));
            page.items = matches.by_ref().take(page_request.count).collect();
            page.next = matches.next().map_or(scanned.next, |next_match| Some(next_match.message.sequence));
        }
        Ok(page)
    }

    /// Resolves a selection to messages. `remedy_for_all` says how to act on all messages instead.
    async fn select(
        &self,
        queue: &QueueName,
        selection: Selection,
        remedy_for_all: &str,
    ) -> Result<Selected, Status> {
        let Selection { sequences, filter, page_token } = selection;
        if let Some(proto::MessageFilter { state, attributes }) = filter {
            if !sequences.is_empty() {
                return Err(InvalidField::new("filter", "set either sequences or filter, not both").into());
            }
            let filter = Filter::new("filter.", state, attributes)?;
            if filter.state.is_none() && filter.attributes.is_empty() {
                let problem = format!("select messages by sequence, state or attributes ({remedy_for_all})");
                return Err(InvalidField::new("filter", problem).into());
            }
            let page_request = validate::page_request(&page_token, PAGE_SIZE_MAX, PAGE_SIZE_MAX)?;
            let page = self.peek_matching(queue, &filter, page_request).await?;
            let messages = page.items.iter().map(to_selected_message).collect();
            return Ok(Selected {
                messages,
                missing: Vec::new(),
                next_page_token: wire::page_token(page.next),
            });
        }
        validate::item_count("sequences", sequences.len(), self.limits.batch_items)?;
        if !page_token.is_empty() {
            return Err(InvalidField::new("page_token", "applies to a filter only; leave it unset").into());
        }
        let mut missing: BTreeSet<_> = sequences.iter().copied().collect();
        let mut messages = Vec::new();
        let on_found = |peeked: PeekedMessage| {
            missing.remove(&peeked.message.sequence.0);
            messages.push(to_selected_message(&peeked));
        };
        self.find_messages(queue, sequences, on_found).await?;
        Ok(Selected { messages, missing: missing.into_iter().collect(), next_page_token: String::new() })
    }

    pub(super) async fn delete_selected(
        &self,
        queue: QueueName,
        selection: Selection,
    ) -> Result<proto::DeleteMessagesResponse, Status> {
        let remedy = "to delete all messages, use PurgeQueue or `bbq queue purge`";
        let Selected { messages, missing, next_page_token } = self.select(&queue, selection, remedy).await?;
        let deleted =
            if messages.is_empty() { 0 } else { self.broker.delete_messages(queue, messages).await? };
        Ok(proto::DeleteMessagesResponse { deleted, next_page_token, missing })
    }

    pub(super) async fn promote_selected(
        &self,
        queue: QueueName,
        selection: Selection,
    ) -> Result<proto::PromoteMessagesResponse, Status> {
        use proto::MessageState::{Blocked, Dead, Leased, Ready};

        if let Some(Ready | Leased | Blocked | Dead) =
            selection.filter.as_ref().map(proto::MessageFilter::state)
        {
            let problem = "only scheduled and retrying messages can be promoted; select one of those states";
            return Err(InvalidField::new("filter.state", problem).into());
        }
        let remedy = "to promote all messages, select the state scheduled, and then retrying";
        let Selected { messages, missing, next_page_token } = self.select(&queue, selection, remedy).await?;
        let sequences: Vec<_> = messages.into_iter().map(|message| message.sequence).collect();
        let promoted =
            if sequences.is_empty() { 0 } else { self.broker.promote_messages(queue, sequences).await? };
        Ok(proto::PromoteMessagesResponse { promoted, next_page_token, missing })
    }

    /// Calls `on_found` for each of `sequences` that is in the queue, in ascending order.
    pub(super) async fn find_messages(
        &self,
        queue: &QueueName,
        sequences: Vec<u64>,
        mut on_found: impl FnMut(PeekedMessage),
    ) -> Result<(), Status> {
        let mut remaining: Vec<_> = sequences.into_iter().map(Sequence).collect();
        remaining.sort_unstable();
        remaining.dedup();
        while !remaining.is_empty() {
            let page = self.broker.find(queue.clone(), remaining.clone(), PAGE_BYTES_MAX).await?;
            page.items.into_iter().for_each(&mut on_found);
            remaining.retain(|&sequence| page.next.is_some_and(|next| sequence >= next));
        }
        Ok(())
    }
}

pub(super) fn to_selected_message(peeked: &PeekedMessage) -> SelectedMessage {
    let PeekedMessage { message, sub_queue, .. } = peeked;
    SelectedMessage { sequence: message.sequence, size: message.content.size(), sub_queue: *sub_queue }
}
