//! `RedriveMessages`: moves dead letters back to their source queues, or any messages to a target queue.
//! A pending dead letter, which has not left its source queue, enters that queue anew.
//!
//! With `selector.failed` and no target, the call also promotes the failed messages that are still in the
//! queue: it ends their backoff. One scan covers the queue and then its dead letters, so no message is
//! retried twice.
//!
//! Invariant: each step moves a bounded batch in one journal entry. Other calls can run between steps.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use bbq_api::reason::maybe_applied;
use bbq_broker::{
    BrokerError, IfReplaced, MessageMove, MessageState, MoveResult, PeekedMessage, dead_letter_attribute,
};
use bbq_types::{QueueName, REASON_DISK_DAMAGE};
use bytes::Bytes;
use tonic::{Code, Status};

use super::failures::Place;
use super::messages::{CHANGES_MAX, count_skipped};
use super::selection::{Cursor, Scan, Selector, Step, source_of};
use crate::service::caller::{Caller, Permission};
use crate::service::proto::{self, SkipReason};
use crate::service::status::InvalidField;
use crate::service::{Services, audit, status, validate};

/// The retry interval while the store applies backpressure.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The state of one call.
struct Redrive<'a> {
    services: Services,
    caller: &'a Caller,
    scan: Scan,
    /// If set, overrides each message's source queue as the destination.
    target: Option<QueueName>,
    /// Whether the call retries failures, and so promotes those that are still in their queue.
    is_retry: bool,
    /// Whether the selector lists sequence numbers.
    is_listed: bool,
    /// The most messages to move or promote.
    changes_max: u64,
    /// The corrected body of the one dead letter that the call moves.
    body: Option<Bytes>,
    /// Caches whether each source queue exists.
    source_exists_cache: HashMap<QueueName, bool>,
    /// The destinations so far, for the audit log.
    destinations: BTreeSet<QueueName>,
    response: proto::RedriveMessagesResponse,
}

impl Services {
    pub(super) async fn redrive(
        mut self,
        caller: &Caller,
        request: proto::RedriveMessagesRequest,
    ) -> Result<proto::RedriveMessagesResponse, Status> {
        let limit = Some(request.max_messages).filter(|&max| max > 0);
        let (scope, selector) =
            self.authorize_selector(caller, Permission::Manage, &request.queue, request.selector)?;
        let queue = scope.queue.clone();
        caller.audit.extend_request(&[
            audit::labelled("target", &request.target_queue),
            limit.map_or_default(|max| format!("at most {max}")),
            request.body.as_ref().map_or_default(|body| format!("with a new body of {} bytes", body.len())),
        ]);
        if let Some(body) = &request.body {
            check_correction(body, &selector, self.limits.message_bytes)?;
        }
        let resumed = Cursor::parse(&request.page_token)?;
        let target = match request.target_queue.as_str() {
            "" => None,
            name => Some(validate::queue_name("target_queue", name)?),
        };
        // Without a target, each source queue is authorized when its first dead letter is found.
        if let Some(target) = &target {
            check_target(target, &queue)?;
            self.authorize(caller, &[Permission::Publish, Permission::Manage], target)?;
            self.broker.show(target.clone()).await?;
        }
        let expects_dead_letters = target.is_none() && selector.source.is_none() && !selector.failed;
        let may_be_wrong_queue =
            expects_dead_letters && !self.broker.show(queue.clone()).await?.is_dead_letter_queue;
        let redrive = Redrive {
            is_retry: selector.failed && target.is_none(),
            is_listed: !selector.sequences.is_empty(),
            scan: self.scan(caller, scope, selector, resumed).await?,
            services: self,
            caller,
            target,
            changes_max: if request.body.is_some() { 1 } else { limit.unwrap_or(CHANGES_MAX) },
            body: request.body,
            source_exists_cache: HashMap::new(),
            destinations: BTreeSet::new(),
            response: proto::RedriveMessagesResponse::default(),
        };
        // The scan also covers the dead-letter queue, which therefore cannot be the target either.
        if let (Some(target), Some(scanned)) = (&redrive.target, redrive.scan.dead_letter_queue()) {
            check_target(target, scanned)?;
        }
        // A step can fail after an earlier one has moved messages.
        let mut response = redrive.run().await.map_err(|status| maybe_applied(&status))?;
        // The caller has probably named the queue in which the messages died.
        if may_be_wrong_queue && response.moved == 0 {
            response.advice = format!(
                "{queue} is not a dead-letter queue; to move its dead letters back, set selector.source_queue \
                 to {queue}"
            );
        }
        Ok(response)
    }

    /// Moves messages out of `from`, retrying while the store applies backpressure.
    async fn move_with_retry(&self, from: &QueueName, moves: &[MessageMove]) -> Result<MoveResult, Status> {
        if moves.is_empty() {
            return Ok(MoveResult { messages: 0, superseded: 0, would_expire: 0, full: None });
        }
        loop {
            match self.broker.move_messages(from.clone(), moves.to_vec()).await {
                Err(BrokerError::StoreBehind) => tokio::time::sleep(RETRY_INTERVAL).await,
                result => return result.map_err(Status::from),
            }
        }
    }
}

/// Checks that a corrected `body` is for one message.
fn check_correction(body: &Bytes, selector: &Selector, bytes_max: usize) -> Result<(), InvalidField> {
    let has_id = !selector.id.is_empty() && selector.source.is_some();
    if selector.failed || !(selector.sequences.len() == 1 || selector.sequences.is_empty() && has_id) {
        let problem = "replaces the body of one dead letter; select that by one sequence number, or by its id and \
                       source_queue, and leave `failed` unset";
        return Err(InvalidField::new("body", problem));
    }
    if body.len() > bytes_max {
        let problem = format!("is {} bytes, the limit is {bytes_max} (limits.message_bytes)", body.len());
        return Err(InvalidField::over_limit("body", problem));
    }
    Ok(())
}

fn check_target(target: &QueueName, queue: &QueueName) -> Result<(), InvalidField> {
    if target == queue || target.namespace() != queue.namespace() {
        let problem = format!("{target} must be another queue in the namespace of {queue}");
        return Err(InvalidField::new("target_queue", problem));
    }
    Ok(())
}

impl Redrive<'_> {
    async fn run(mut self) -> Result<proto::RedriveMessagesResponse, Status> {
        while self.changed() < self.changes_max.min(CHANGES_MAX)
            && let Some(step) = self.scan.step(&self.services).await?
        {
            self.response.queue = step.queue.to_string();
            let full = if self.is_retry && step.place == Place::Queue {
                self.retry_step(step).await?
            } else {
                self.move_step(step).await?
            };
            if let Some(full) = full {
                if self.changed() == 0 {
                    return Err(full.into());
                }
                // An error cannot carry the counts, so the next call reports the full target.
                break;
            }
        }
        // Another dead letter may have the same id, and must not get the body too.
        if self.body.is_none() || self.changed() == 0 {
            self.response.next_page_token = self.scan.page_token();
        }
        self.response.missing = self.scan.missing();
        Ok(self.response)
    }

    fn changed(&self) -> u64 {
        self.response.moved + self.response.promoted
    }

    /// Retries failures that are still in their queue: moves the dead ones like [`Self::move_step`], and promotes
    /// the others.
    async fn retry_step(&mut self, step: Step) -> Result<Option<BrokerError>, Status> {
        let Step { place, queue, mut matches } = step;
        // A failure whose backoff is over needs no retry, so it does not count as skipped.
        matches.retain(|peeked| !matches!(peeked.state, MessageState::Ready | MessageState::Blocked));
        let allowed = usize::try_from(self.changes_max - self.changed()).unwrap_or(usize::MAX);
        if let Some(next) = matches.get(allowed) {
            // The step has more matches than `max_messages` leaves room for.
            self.scan.rewind(place, next.message.sequence);
            matches.truncate(allowed);
        }
        let (dead, mut waiting): (Vec<_>, Vec<_>) =
            matches.into_iter().partition(|peeked| peeked.state == MessageState::Dead);
        let full = self.move_step(Step { place, queue: queue.clone(), matches: dead }).await?;
        // If the move has stopped early, the rest of the step belongs to the next call.
        waiting.retain(|peeked| self.scan.has_passed(place, peeked.message.sequence));
        let delayed = Step { place, queue, matches: waiting };
        self.response.promoted += self.services.promote_step(delayed, &mut self.response.skipped).await?;
        self.audit_progress();
        Ok(full)
    }

    /// Moves the matches of one step. Returns the error of a target that became full.
    async fn move_step(&mut self, step: Step) -> Result<Option<BrokerError>, Status> {
        let mut moves = Vec::new();
        let mut skips = Vec::new();
        for peeked in step.matches {
            let sequence = peeked.message.sequence;
            if self.changed() + moves.len() as u64 == self.changes_max {
                // The call has reached `max_messages`.
                self.scan.rewind(step.place, sequence);
                break;
            }
            match self.plan_move(peeked, &step.queue).await? {
                Ok(planned) => moves.push(planned),
                Err(reason) => skips.push((sequence, reason)),
            }
        }
        self.destinations.extend(moves.iter().map(|planned| planned.to.clone()));
        // Audit the destinations first: the move takes effect even if the call is cancelled while it waits.
        self.audit_progress();
        let MoveResult { messages, superseded, would_expire, full } =
            self.services.move_with_retry(&step.queue, &moves).await?;
        self.response.moved += messages;
        self.audit_progress();
        count_skipped(&mut self.response.skipped, SkipReason::IdConflict, superseded);
        count_skipped(&mut self.response.skipped, SkipReason::WouldExpire, would_expire);
        if let Some(full) = &full {
            // The next call selects the rest of this step again.
            self.scan.rewind(step.place, full.stopped_at);
            moves.retain(|planned| planned.message.sequence < full.stopped_at);
            skips.retain(|&(sequence, _)| sequence < full.stopped_at);
        }
        // Consumers took these between the read and the move.
        let taken = (moves.len() as u64).saturating_sub(messages + superseded + would_expire);
        count_skipped(&mut self.response.skipped, SkipReason::Leased, taken);
        for (_, reason) in skips {
            count_skipped(&mut self.response.skipped, reason, 1);
        }
        Ok(full.map(|full| full.error))
    }

    fn audit_progress(&self) {
        let proto::RedriveMessagesResponse { moved, promoted, queue, .. } = &self.response;
        let destinations = self.destinations.iter().map(QueueName::as_str).collect::<Vec<_>>().join(" ");
        let destinations = audit::labelled(" to", &destinations);
        let promoted = if self.is_retry { format!(", promoted {promoted}") } else { String::new() };
        self.caller.audit.set_result(&format!("moved {moved} from {queue}{destinations}{promoted}"));
    }

    /// Chooses the destination of a message in `queue`, or says why it stays.
    async fn plan_move(
        &mut self,
        peeked: PeekedMessage,
        queue: &QueueName,
    ) -> Result<Result<MessageMove, SkipReason>, Status> {
        let source = source_of(&peeked, queue);
        let PeekedMessage { message, sub_queue, state, .. } = peeked;
        if state == MessageState::Leased {
            return Ok(Err(SkipReason::Leased));
        }
        // A worker must not get an empty message in place of one that disk damage has destroyed.
        let reason = dead_letter_attribute(&message.content, "reason");
        if message.content.is_lost() || reason.as_deref() == Some(REASON_DISK_DAMAGE) {
            return Ok(Err(SkipReason::DiskDamage));
        }
        // Skip a message whose job id has passed to a newer message, so that the old version does not run
        // last. The caller overrides this by listing its sequence and naming a target other than its source.
        let is_singled_out = self.is_listed && self.target.is_some() && self.target != source;
        let if_replaced = if is_singled_out { IfReplaced::Move } else { IfReplaced::Skip };
        if self.body.is_some() && source.is_none() {
            return Ok(Err(SkipReason::NoSource));
        }
        let Some(to) = self.target.clone().or(source) else { return Ok(Err(SkipReason::NoSource)) };
        if self.target.is_none() && !self.source_exists(&to).await? {
            return Ok(Err(SkipReason::SourceDeleted));
        }
        Ok(Ok(MessageMove { message, sub_queue, to, if_replaced, body: self.body.clone() }))
    }

    async fn source_exists(&mut self, name: &QueueName) -> Result<bool, Status> {
        if let Some(&exists) = self.source_exists_cache.get(name) {
            return Ok(exists);
        }
        let authorization =
            self.services.authorize(self.caller, &[Permission::Publish, Permission::Manage], name);
        authorization.map_err(|denied| {
            if self.caller.can_see(name) {
                denied
            } else {
                redact_hidden_source(&denied, &self.response.queue)
            }
        })?;
        let exists = match self.services.broker.show(name.clone()).await.map_err(Status::from) {
            Ok(_) => true,
            Err(error) if error.code() == Code::NotFound => false,
            Err(error) => return Err(error),
        };
        self.source_exists_cache.insert(name.clone(), exists);
        Ok(exists)
    }
}

/// Redacts a permission error that would name a source queue the caller may not see.
fn redact_hidden_source(denied: &Status, queue: &str) -> Status {
    let message = format!(
        "messages of {queue} came from a queue that you may not see; set a target_queue (`--target`) or \
         source_queue (`--source`) that you can publish to, or use a token with more permissions"
    );
    status::redacted(denied, message)
}
