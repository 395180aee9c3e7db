//! `PeekMessages`, `CountMessages`, `ListFailures`, `DeleteMessages` and `PromoteMessages`: small actions on the
//! scan of `selection`.
//!
//! Invariant: each step of a change is one journal entry, and stays applied if a later step fails.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

use bbq_api::reason::maybe_applied;
use bbq_broker::{MessageState, PageRequest, PeekedMessage, SelectedMessage};
use bbq_types::{DeliveryStatus, Sequence};
use tonic::Status;

use super::error_summary::summarize;
use super::failures;
use super::selection::{Cursor, STEP_BYTES_MAX, STEP_MESSAGES_MAX, Selector, Step, source_of};
use crate::service::caller::{Caller, Permission};
use crate::service::proto::{self, SkipReason};
use crate::service::status::InvalidField;
use crate::service::validate::{PAGE_BYTES_MAX, PAGE_SIZE_MAX};
use crate::service::{Services, audit, validate, wire};

/// A call ends once it has changed this many messages, because each step waits for the disk.
pub(super) const CHANGES_MAX: u64 = 5000;
const PEEK_PAGE_DEFAULT: u32 = 10;
const GROUPS_MAX: usize = 100;
/// A page of counts ends once it names this many source queues.
const SOURCES_MAX: usize = 1000;
/// The most pages that one step of a promotion searches for unselected messages.
const PROMOTION_PAGES_MAX: usize = 32;

impl Services {
    pub(super) async fn peek_selected(
        mut self,
        caller: &Caller,
        request: proto::PeekMessagesRequest,
    ) -> Result<proto::PeekMessagesResponse, Status> {
        let (scope, selector) =
            self.authorize_selector(caller, Permission::Read, &request.queue, request.selector)?;
        let page_size =
            validate::bounded("page_size", request.page_size, PEEK_PAGE_DEFAULT, PAGE_SIZE_MAX)? as usize;
        // The broker filters by state. Any other field may reject most of what is read.
        let is_by_state = selector == Selector { state: selector.state, ..Selector::default() };
        let count = if is_by_state { page_size } else { PAGE_SIZE_MAX as usize };
        let mut scan = self.scan(caller, scope, selector, Cursor::parse(&request.page_token)?).await?;
        let mut response = proto::PeekMessagesResponse::default();
        while response.messages.is_empty()
            && let Some(step) = scan.step_within(&self, count, PAGE_BYTES_MAX).await?
        {
            if let Some(next) = step.matches.get(page_size) {
                scan.rewind(step.place, next.message.sequence);
            }
            let to_proto = |peeked| wire::peeked_message_to_proto(peeked, self.broker.clock());
            response.messages = step.matches.into_iter().take(page_size).map(to_proto).collect();
            response.queue = step.queue.to_string();
        }
        let read: Vec<_> = response.messages.iter().map(|message| message.sequence).collect();
        let described = if read.is_empty() { "nothing".to_owned() } else { audit::sequences(&read) };
        let holder = if response.queue == request.queue { "" } else { response.queue.as_str() };
        caller.audit.set_result(&format!("read {described}{}", audit::labelled(" of", holder)));
        Ok(proto::PeekMessagesResponse { next_page_token: scan.page_token(), ..response })
    }

    pub(super) async fn count_selected(
        mut self,
        caller: &Caller,
        request: proto::CountMessagesRequest,
    ) -> Result<proto::CountMessagesResponse, Status> {
        let (scope, selector) =
            self.authorize_selector(caller, Permission::Read, &request.queue, request.selector)?;
        let mut scan = self.scan(caller, scope, selector, Cursor::parse(&request.page_token)?).await?;
        let mut response =
            proto::CountMessagesResponse { start_page_token: scan.page_token(), ..Default::default() };
        while response.dead_letters_by_source.len() < SOURCES_MAX
            && let Some(step) = scan.step_within(&self, PAGE_SIZE_MAX as usize, PAGE_BYTES_MAX).await?
        {
            response.count += step.matches.len() as u64;
            for source in step.matches.iter().filter_map(|peeked| source_of(peeked, &step.queue)) {
                *response.dead_letters_by_source.entry(source.to_string()).or_default() += 1;
            }
        }
        caller.audit.set_result(&format!("messages counted: {}", response.count));
        Ok(proto::CountMessagesResponse { next_page_token: scan.page_token(), ..response })
    }

    pub(super) async fn group_failures(
        mut self,
        caller: &Caller,
        request: proto::ListFailuresRequest,
    ) -> Result<proto::ListFailuresResponse, Status> {
        let (scope, selector) =
            self.authorize_selector(caller, Permission::Read, &request.queue, request.selector)?;
        let examples_max = if selector.group_id.is_empty() { 3 } else { 50 };
        let selector = Selector { failed: true, ..selector };
        let mut scan = self.scan(caller, scope, selector, Cursor::parse(&request.page_token)?).await?;
        let failed_at = |example: &proto::FailedMessage| {
            let at = example.failure.as_ref().and_then(|failure| failure.failed_at);
            Reverse((at.map(|at| (at.seconds, at.nanos)), example.sequence))
        };
        let mut groups = HashMap::<String, proto::FailureGroup>::new();
        'scan: while let Some(Step { place, queue, matches }) = scan.step(&self).await? {
            for peeked in matches {
                let example = failures::describe(peeked, place, self.broker.clock());
                let summary = summarize(example.failure.as_ref().map_or("", |it| it.error.as_str()));
                // The page is full, so this message opens the next one.
                if groups.len() == GROUPS_MAX && !groups.contains_key(&summary) {
                    scan.rewind(place, Sequence(example.sequence));
                    break 'scan;
                }
                let group = groups.entry(summary).or_default();
                *(if example.dead { &mut group.dead } else { &mut group.retrying }) += 1;
                let is_unhandled = example.failure.as_ref().is_some_and(|failure| failure.unhandled);
                group.unhandled += u64::from(is_unhandled && !example.dead);
                let index = group.examples.partition_point(|other| failed_at(other) < failed_at(&example));
                group.examples.insert(index, proto::FailedMessage { queue: queue.to_string(), ..example });
                group.examples.truncate(examples_max);
            }
        }
        let named = |(summary, group): (String, _)| proto::FailureGroup {
            id: failures::group_id(&summary),
            summary,
            ..group
        };
        let mut groups: Vec<_> = groups.into_iter().map(named).collect();
        groups.sort_by_cached_key(|group| (Reverse(group.retrying + group.dead), group.summary.clone()));
        caller.audit.set_result(&format!("groups listed: {}", groups.len()));
        let dead_letter_queue = scan.dead_letter_queue().map_or_default(ToString::to_string);
        Ok(proto::ListFailuresResponse { groups, next_page_token: scan.page_token(), dead_letter_queue })
    }

    pub(super) async fn delete_selected(
        mut self,
        caller: &Caller,
        request: proto::DeleteMessagesRequest,
    ) -> Result<proto::DeleteMessagesResponse, Status> {
        let (scope, selector) =
            self.authorize_selector(caller, Permission::Manage, &request.queue, request.selector)?;
        // `failed` does not count, so that an empty search field cannot delete every dead letter.
        if selector == (Selector { failed: selector.failed, ..Selector::default() }) {
            let problem = "select messages by sequence, state, attributes, kind, group, search or source \
                           (to delete all messages, use PurgeQueue or `bbq queue purge`)";
            return Err(InvalidField::new("selector", problem).into());
        }
        let mut scan = self.scan(caller, scope, selector, Cursor::parse(&request.page_token)?).await?;
        let mut deleted = 0;
        while deleted < CHANGES_MAX
            && let Some(step) = after_changes(deleted, scan.step(&self).await)?
        {
            let messages: Vec<_> = step.matches.iter().map(to_selected_message).collect();
            if !messages.is_empty() {
                deleted += after_changes(deleted, self.broker.delete_messages(step.queue, messages).await)?;
            }
            caller.audit.set_result(&format!("messages deleted: {deleted}"));
        }
        let next_page_token = scan.page_token();
        Ok(proto::DeleteMessagesResponse { deleted, next_page_token, missing: scan.missing() })
    }

    pub(super) async fn promote_selected(
        mut self,
        caller: &Caller,
        request: proto::PromoteMessagesRequest,
    ) -> Result<proto::PromoteMessagesResponse, Status> {
        let (scope, selector) =
            self.authorize_selector(caller, Permission::Manage, &request.queue, request.selector)?;
        if selector == Selector::default() || selector.state.is_some_and(|state| !is_delayed(state)) {
            let problem = "only scheduled and retrying messages can be promoted; select one of those states";
            return Err(InvalidField::new("selector.state", problem).into());
        }
        let mut scan = self.scan(caller, scope, selector, Cursor::parse(&request.page_token)?).await?;
        let mut promoted = 0;
        let mut skipped = Vec::new();
        while promoted < CHANGES_MAX
            && let Some(step) = after_changes(promoted, scan.step(&self).await)?
        {
            promoted += after_changes(promoted, self.promote_step(step, &mut skipped).await)?;
            caller.audit.set_result(&format!("messages promoted: {promoted}"));
        }
        let next_page_token = scan.page_token();
        Ok(proto::PromoteMessagesResponse { promoted, next_page_token, missing: scan.missing(), skipped })
    }

    /// Ends the delays of a step's matches, and returns how many messages became ready.
    pub(super) async fn promote_step(
        &self,
        step: Step,
        skipped: &mut Vec<proto::SkippedMessages>,
    ) -> Result<u64, Status> {
        let end = self.promotable_end(&step).await?;
        let mut sequences = Vec::new();
        for peeked in step.matches {
            if is_held_back(&peeked) && end.is_some_and(|end| peeked.message.sequence >= end) {
                count_skipped(skipped, SkipReason::QueueDelay, 1);
            } else if peeked.delivery_state.is_some_and(|state| state.status == DeliveryStatus::Successor) {
                count_skipped(skipped, SkipReason::IdConflict, 1);
            } else if is_delayed(peeked.state) {
                sequences.push(peeked.message.sequence);
            } else {
                count_skipped(skipped, SkipReason::NotDelayed, 1);
            }
        }
        if sequences.is_empty() {
            return Ok(0);
        }
        Ok(self.broker.promote_messages(step.queue, sequences).await?)
    }

    /// The sequence from which ending the queue's `delay` could release a message that `step` has not selected,
    /// because that delay ends in sequence order. Later publishes get higher sequences, so the answer stays safe.
    async fn promotable_end(&self, step: &Step) -> Result<Option<Sequence>, Status> {
        let held_back = step.matches.iter().filter(|peeked| is_held_back(peeked));
        let selected: BTreeSet<_> = held_back.map(|peeked| peeked.message.sequence).collect();
        let Some(&last) = selected.last() else { return Ok(None) };
        let record = self.broker.show(step.queue.clone()).await?.record;
        let mut next = record.delayed_runs.front().map(|run| run.first);
        for _ in 0..PROMOTION_PAGES_MAX {
            let Some(from) = next.filter(|&from| from < last) else { return Ok(None) };
            let request = PageRequest { from, count: STEP_MESSAGES_MAX };
            let state = Some(MessageState::Scheduled);
            let page = self.broker.peek(step.queue.clone(), request, state, STEP_BYTES_MAX).await?;
            let unselected =
                page.items.iter().find(|it| is_held_back(it) && !selected.contains(&it.message.sequence));
            if let Some(peeked) = unselected {
                return Ok(Some(peeked.message.sequence));
            }
            next = page.next;
        }
        Ok(next)
    }
}

/// Whether the message waits for its queue's `delay`, and not for one of its own.
fn is_held_back(peeked: &PeekedMessage) -> bool {
    peeked.state == MessageState::Scheduled && peeked.delivery_state.is_none()
}

fn is_delayed(state: MessageState) -> bool {
    matches!(state, MessageState::Scheduled | MessageState::Retrying)
}

fn to_selected_message(peeked: &PeekedMessage) -> SelectedMessage {
    let PeekedMessage { message, sub_queue, .. } = peeked;
    SelectedMessage { sequence: message.sequence, size: message.content.size(), sub_queue: *sub_queue }
}

/// Keeps an error from claiming that nothing was applied, if earlier steps have `changed` messages.
fn after_changes<T>(changed: u64, result: Result<T, impl Into<Status>>) -> Result<T, Status> {
    result.map_err(|error| if changed == 0 { error.into() } else { maybe_applied(&error.into()) })
}

pub(super) fn count_skipped(skipped: &mut Vec<proto::SkippedMessages>, reason: SkipReason, count: u64) {
    if let Some(entry) = skipped.iter_mut().find(|entry| entry.reason() == reason) {
        entry.count += count;
    } else if count > 0 {
        skipped.push(proto::SkippedMessages { reason: reason.into(), count });
    }
}
