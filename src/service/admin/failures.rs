//! `ListFailures`, `RetryFailures` and `DeleteFailures`: a queue's failed messages, grouped by error.
//!
//! All three run the same [`Scan`], first over the queue's waiting retries, then over its dead letters. No
//! index is kept, so failures cost nothing until somebody looks at them.
//!
//! Invariant: a scan ends with the last dead letter that existed when it began, so a message that is retried
//! and dies again is not retried twice.

use std::cmp::Reverse;
use std::collections::HashMap;

use bbq_api::reason::maybe_applied;
use bbq_broker::{MessageMove, MessageState, PageRequest, PeekedMessage};
use bbq_types::{DeliveryStatus, QueueName, REASON_DISK_DAMAGE, REASON_TIME_TO_LIVE, Sequence};
use prost::Message as _;
use tonic::{Code, Status};

use super::selection::to_selected_message;
use crate::service::caller::{Caller, Permission};
use crate::service::status::InvalidField;
use crate::service::{Services, audit, digest, proto, validate, wire};

/// The most messages that one call scans, and their greatest size.
const SCAN_MESSAGES_MAX: usize = 50_000;
const SCAN_BYTES_MAX: usize = 64 << 20;
/// The most messages that one request to the broker reads or changes, and their greatest size.
const STEP_MESSAGES_MAX: usize = 256;
const STEP_BYTES_MAX: usize = 1 << 20;
const GROUPS_MAX: usize = 100;
const SUMMARY_BYTES_MAX: usize = 200;
const BODY_PREFIX_BYTES: usize = 256;
const SEARCH_BYTES_MAX: usize = 256;

/// The two places where failed messages are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Queue,
    DeadLetterQueue,
}

/// A failed message that matches the filter.
struct Match {
    peeked: PeekedMessage,
    summary: String,
    description: proto::FailedMessage,
}

struct Scan {
    services: Services,
    queue: QueueName,
    dead_letter_queue: Option<QueueName>,
    group_id: String,
    /// In lower case.
    search: String,
    kind: String,
    /// Where the next step starts. `None` at the end.
    position: Option<(Place, Sequence)>,
    dead_letters_end: Sequence,
    messages: usize,
    bytes: usize,
}

impl Scan {
    async fn start(
        mut services: Services,
        caller: &Caller,
        queue: &str,
        filter: Option<proto::FailureFilter>,
        page_token: &str,
    ) -> Result<Self, Status> {
        let queue = validate::queue_name("queue", queue)?;
        services.authorize(caller, &[Permission::Manage], &queue)?;
        let proto::FailureFilter { group_id, search, kind } = filter.unwrap_or_default();
        validate::max_len("filter.search", &search, SEARCH_BYTES_MAX)?;
        validate::max_len("filter.group_id", &group_id, SEARCH_BYTES_MAX)?;
        validate::kind("filter.kind", &kind)?;
        // The text can be part of a body, which the audit log must not hold.
        let searches = if search.is_empty() { "" } else { "search" };
        caller.audit.set_request(&[
            audit::labelled("group", &group_id),
            audit::labelled("kind", &kind),
            searches.to_owned(),
        ]);
        let resumed = match page_token {
            "" => None,
            token => Some(parse_page_token(token).ok_or_else(|| {
                InvalidField::new("page_token", "is not from this call; leave it empty to start over")
            })?),
        };
        let view = services.broker.show(queue.clone()).await?;
        let dead = match services.find_dead_letter_queue(caller, &view.record).await {
            Err(denied) if denied.code() == Code::PermissionDenied => None,
            found => found?,
        };
        caller.audit.set_object(queue.as_str());
        let end = dead.as_ref().map(|view| view.record.next_sequence).unwrap_or_default();
        let (place, from, dead_letters_end) = resumed.unwrap_or((Place::Queue, Sequence(0), end));
        let dead_letter_queue = dead.map(|view| view.record.name);
        let search = search.to_ascii_lowercase();
        let position = Some((place, from));
        Ok(Self {
            services,
            queue,
            dead_letter_queue,
            group_id,
            search,
            kind,
            position,
            dead_letters_end,
            messages: 0,
            bytes: 0,
        })
    }

    fn page_token(&self) -> String {
        let token = |(place, from)| {
            format!("{}.{from}.{}", if place == Place::Queue { 'q' } else { 'd' }, self.dead_letters_end)
        };
        self.position.map(token).unwrap_or_default()
    }

    /// The matches of the next step, with the queue that holds them. `None` once this call has scanned enough.
    async fn step(&mut self) -> Result<Option<(Place, QueueName, Vec<Match>)>, Status> {
        let has_budget = self.messages < SCAN_MESSAGES_MAX && self.bytes < SCAN_BYTES_MAX;
        let Some((place, from)) = self.position.filter(|_| has_budget) else { return Ok(None) };
        let broker = &self.services.broker;
        let request = PageRequest { from, count: STEP_MESSAGES_MAX };
        let (holder, mut page) = match (place, self.dead_letter_queue.clone()) {
            (Place::Queue, _) => {
                (self.queue.clone(), broker.peek_failed(self.queue.clone(), request, STEP_BYTES_MAX).await?)
            }
            (Place::DeadLetterQueue, Some(name)) => {
                (name.clone(), broker.peek(name, request, None, STEP_BYTES_MAX).await?)
            }
            (Place::DeadLetterQueue, None) => {
                self.position = None;
                return Ok(None);
            }
        };
        self.position = match place {
            Place::Queue => {
                Some(page.next.map_or((Place::DeadLetterQueue, Sequence(0)), |next| (place, next)))
            }
            Place::DeadLetterQueue => {
                page.items.retain(|peeked| peeked.message.sequence < self.dead_letters_end);
                page.next.filter(|&next| next < self.dead_letters_end).map(|next| (place, next))
            }
        };
        self.messages += page.items.len().max(STEP_MESSAGES_MAX / 2);
        self.bytes += page.items.iter().map(|peeked| peeked.message.content.0.len()).sum::<usize>();
        let matches =
            page.items.into_iter().filter_map(|peeked| self.to_match(place, &holder, peeked)).collect();
        Ok(Some((place, holder, matches)))
    }

    fn to_match(&self, place: Place, holder: &QueueName, peeked: PeekedMessage) -> Option<Match> {
        // A failure in the dead-letter queue itself must not hide the one that sent the message there.
        let mut shown = peeked.clone();
        shown.delivery_state.take_if(|_| place == Place::DeadLetterQueue);
        let wire = wire::peeked_message_to_proto(shown, self.services.broker.clock());
        let (attempts, reason) = match (place, peeked.delivery_state.as_ref().map(|state| &state.status)) {
            (Place::Queue, Some(DeliveryStatus::Dead { reason })) => (wire.attempt, Some(reason.to_string())),
            (Place::Queue, _) => (wire.attempt, None),
            (Place::DeadLetterQueue, _) => {
                let is_ours = |it: &proto::DeadLetter| {
                    it.source_queue == self.queue.as_str() && peeked.state != MessageState::Leased
                };
                wire.dead_letter.filter(is_ours).map(|it| (it.attempts, Some(it.reason)))?
            }
        };
        let mut failure = wire.last_failure.unwrap_or_default();
        let dead = reason.is_some();
        if let Some(reason) = reason.filter(|reason| {
            [REASON_TIME_TO_LIVE, REASON_DISK_DAMAGE].contains(&reason.as_str()) || failure.error.is_empty()
        }) {
            failure.error = reason;
        }
        let summary = summarize(&failure.error);
        let proto::Message { body, fairness_key, id, kind, .. } =
            proto::Message::decode(wire.message).unwrap_or_default();
        let contains =
            |text: &[u8]| memchr::memmem::find(&text.to_ascii_lowercase(), self.search.as_bytes()).is_some();
        let is_match = (self.group_id.is_empty() || self.group_id == group_id(&summary))
            && (self.kind.is_empty() || self.kind == kind)
            && (self.search.is_empty()
                || [failure.error.as_bytes(), &body, fairness_key.as_bytes()].into_iter().any(contains));
        let description = is_match.then(|| proto::FailedMessage {
            queue: holder.to_string(),
            sequence: wire.sequence,
            dead,
            attempts,
            failure: Some(failure),
            retry_at: wire.ready_at.filter(|_| !dead),
            body_prefix: body[..body.len().min(BODY_PREFIX_BYTES)].to_vec().into(),
            id,
            kind,
        })?;
        Some(Match { peeked, summary, description })
    }
}

fn parse_page_token(token: &str) -> Option<(Place, Sequence, Sequence)> {
    let (place, rest) = token.split_once('.')?;
    let (from, end) = rest.split_once('.')?;
    let place = match place {
        "q" => Place::Queue,
        "d" => Place::DeadLetterQueue,
        _ => return None,
    };
    Some((place, Sequence(from.parse().ok()?), Sequence(end.parse().ok()?)))
}

fn group_id(summary: &str) -> String {
    format!("{:016x}", digest::of_id(&[summary]) >> 64)
}

/// The first line of an error, with `*` for each word that has a digit or is a mail address. Status codes
/// stay, because they tell errors apart.
fn summarize(error: &str) -> String {
    let line = error.lines().map(str::trim).find(|line| !line.is_empty()).unwrap_or_default();
    let is_separator = |c: char| c.is_whitespace() || "\"'`()[]{}<>,;:=/#".contains(c);
    let mut summary = String::new();
    let mut previous = String::new();
    for piece in line.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        let follows_label =
            ["http", "status", "code", "error", "errno"].iter().any(|label| previous.ends_with(label));
        // SMTP and HTTP libraries often begin with the code.
        let begins_with_code = summary.is_empty() && word.len() == 3 && word.starts_with(['4', '5']);
        let is_status = word.len() <= 3 && follows_label || begins_with_code;
        let varies = word.contains(|c: char| c.is_ascii_digit() || c == '@') && !is_status;
        summary.push_str(if varies { "*" } else { word });
        summary.push_str(&piece[word.len()..]);
        if !word.is_empty() {
            previous = word.to_ascii_lowercase();
        }
    }
    summary.truncate(summary.floor_char_boundary(SUMMARY_BYTES_MAX));
    summary
}

impl Services {
    pub(super) async fn group_failures(
        self,
        caller: &Caller,
        request: proto::ListFailuresRequest,
    ) -> Result<proto::ListFailuresResponse, Status> {
        let mut scan = Scan::start(self, caller, &request.queue, request.filter, &request.page_token).await?;
        let examples_max = if scan.group_id.is_empty() { 3 } else { 50 };
        let failed_at = |example: &proto::FailedMessage| {
            let at = example.failure.as_ref().and_then(|failure| failure.failed_at);
            Reverse((at.map(|at| (at.seconds, at.nanos)), example.sequence))
        };
        let mut groups = HashMap::<String, proto::FailureGroup>::new();
        'scan: while let Some((place, _, matches)) = scan.step().await? {
            for Match { summary, description, .. } in matches {
                if groups.len() == GROUPS_MAX && !groups.contains_key(&summary) {
                    scan.position = Some((place, Sequence(description.sequence)));
                    break 'scan;
                }
                let group = groups.entry(summary).or_default();
                *(if description.dead { &mut group.dead } else { &mut group.retrying }) += 1;
                let index =
                    group.examples.partition_point(|other| failed_at(other) < failed_at(&description));
                group.examples.insert(index, description);
                group.examples.truncate(examples_max);
            }
        }
        let named =
            |(summary, group): (String, _)| proto::FailureGroup { id: group_id(&summary), summary, ..group };
        let mut groups: Vec<_> = groups.into_iter().map(named).collect();
        groups.sort_by_cached_key(|group| (Reverse(group.retrying + group.dead), group.summary.clone()));
        caller.audit.set_result(&format!("groups listed: {}", groups.len()));
        let dead_letter_queue = scan.dead_letter_queue.as_ref().map(ToString::to_string).unwrap_or_default();
        Ok(proto::ListFailuresResponse { groups, next_page_token: scan.page_token(), dead_letter_queue })
    }

    pub(super) async fn retry_failed(
        self,
        caller: &Caller,
        request: proto::RetryFailuresRequest,
    ) -> Result<proto::RetryFailuresResponse, Status> {
        let scan = Scan::start(self, caller, &request.queue, request.filter, &request.page_token).await?;
        Self::retry_matches(caller, scan).await.map_err(|status| maybe_applied(&status))
    }

    async fn retry_matches(caller: &Caller, mut scan: Scan) -> Result<proto::RetryFailuresResponse, Status> {
        let mut promoted = 0;
        let mut redriven = 0;
        while let Some((place, holder, matches)) = scan.step().await? {
            let broker = &scan.services.broker;
            let mut full = None;
            let peeked = matches.into_iter().map(|found| found.peeked);
            if place == Place::Queue {
                let retrying = peeked.filter(|peeked| peeked.state == MessageState::Retrying);
                let sequences: Vec<_> = retrying.map(|peeked| peeked.message.sequence).collect();
                if !sequences.is_empty() {
                    promoted += broker.promote_messages(holder, sequences).await?;
                }
            } else {
                let to_move = |PeekedMessage { message, sub_queue, .. }| MessageMove {
                    message,
                    sub_queue,
                    to: scan.queue.clone(),
                    if_replaced: bbq_broker::IfReplaced::Skip,
                };
                let moves: Vec<_> = peeked.map(to_move).collect();
                if !moves.is_empty() {
                    let result = scan.services.move_with_retry(&holder, moves).await?;
                    (redriven, full) = (redriven + result.messages, result.full);
                }
            }
            caller.audit.set_result(&format!("messages promoted: {promoted}, redriven: {redriven}"));
            full.map_or(Ok(()), Err)?;
        }
        Ok(proto::RetryFailuresResponse { promoted, redriven, next_page_token: scan.page_token() })
    }

    pub(super) async fn delete_failed(
        self,
        caller: &Caller,
        request: proto::DeleteFailuresRequest,
    ) -> Result<proto::DeleteFailuresResponse, Status> {
        if request.filter.as_ref().is_none_or(|it| *it == proto::FailureFilter::default()) {
            return Err(InvalidField::new(
                "filter",
                "select the messages to delete by group_id, kind or search",
            )
            .into());
        }
        let scan = Scan::start(self, caller, &request.queue, request.filter, &request.page_token).await?;
        Self::delete_matches(caller, scan).await.map_err(|status| maybe_applied(&status))
    }

    async fn delete_matches(
        caller: &Caller,
        mut scan: Scan,
    ) -> Result<proto::DeleteFailuresResponse, Status> {
        let mut deleted = 0;
        while let Some((_, holder, matches)) = scan.step().await? {
            let selected: Vec<_> = matches.iter().map(|found| to_selected_message(&found.peeked)).collect();
            if !selected.is_empty() {
                deleted += scan.services.broker.delete_messages(holder, selected).await?;
            }
            caller.audit.set_result(&format!("messages deleted: {deleted}"));
        }
        Ok(proto::DeleteFailuresResponse { deleted, next_page_token: scan.page_token() })
    }
}

#[cfg(test)]
mod tests {
    use super::summarize;

    #[test]
    fn a_summary_hides_what_varies_and_keeps_status_codes() {
        assert_eq!(summarize("\nNo order 4711 for 'ann@example.com'\n  at line 3"), "No order * for '*'");
        assert_eq!(summarize("connect 10.0.0.7:5432: refused"), "connect *:*: refused");
        assert_eq!(summarize("HTTP 503 from /users/12, status: 404"), "HTTP 503 from /users/*, status: 404");
        assert_eq!(summarize("SMTPError: 450 try in 60 s"), "SMTPError: 450 try in * s");
        assert_eq!(summarize("550 no mailbox 551"), "550 no mailbox *");
        assert_eq!(summarize(&"é".repeat(300)).len(), 200);
    }
}
