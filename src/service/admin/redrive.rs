//! `RedriveMessages`: moves dead letters back to their source queues.
//!
//! The request names a dead-letter queue, or a queue whose own dead letters are meant. With a target and no
//! source, it always means the messages that are in the named queue, so it also empties an ordinary queue.
//!
//! A redrive scans the dead-letter queue once, up to the last message that existed when it started, and moves
//! the ready messages, and those that have died there again. If the request names no target queue, a message
//! stays in the dead-letter queue when it was published there directly, or when its source queue no longer
//! exists.
//!
//! Invariants: a redrive runs in steps, each of which moves a bounded batch in one journal entry. Other calls
//! can run between steps.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use bbq_api::reason::maybe_applied;
use bbq_broker::{
    BrokerError, IfReplaced, MessageMove, MessageState, MoveResult, Page, PageRequest, PeekedMessage,
    QueueView, dead_letter_attribute, dead_letter_source,
};
use bbq_types::{QueueName, QueueOrigin, QueueRecord, REASON_DISK_DAMAGE, Sequence};
use futures_util::stream::try_unfold;
use tonic::{Code, Status};

use crate::service::caller::{Caller, Permission};
use crate::service::response::ResponseStream;
use crate::service::status::InvalidField;
use crate::service::{Services, audit, proto, status, validate};

/// The maximum number of messages that one step moves.
const STEP_MESSAGES_MAX: usize = 256;
/// The maximum number of message bytes that one step reads.
const STEP_BYTES_MAX: usize = 1 << 20;
/// The retry interval while the store applies backpressure.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The state of one redrive.
struct RedriveRun {
    services: Services,
    caller: Caller,
    queue: QueueName,
    /// If set, only messages from this queue are moved.
    source: Option<QueueName>,
    /// If set, overrides each message's source queue as the destination.
    target: Option<QueueName>,
    /// Caches whether each source queue exists.
    source_exists_cache: HashMap<QueueName, bool>,
    /// The sequence number at which the next step starts.
    scan_position: Sequence,
    /// The exclusive end of the scan: the queue's next sequence number at the time the redrive started.
    scan_end: Sequence,
    moved: u64,
    /// The number of selected messages that could not be moved.
    skipped: u64,
    /// The destinations so far, for the audit log.
    destinations: BTreeSet<QueueName>,
    moves_left: u64,
    /// The selected sequence numbers that are still to be processed, in descending order.
    selected: Option<Vec<u64>>,
    /// An error to return after the current progress has been reported.
    pending_error: Option<Status>,
}

impl Services {
    pub(super) async fn redrive(
        mut self,
        caller: Caller,
        request: proto::RedriveMessagesRequest,
    ) -> Result<ResponseStream<proto::RedriveMessagesResponse>, Status> {
        let queue = validate::queue_name("queue", &request.queue)?;
        self.authorize(&caller, &[Permission::Manage], &queue)?;
        let parse_optional_queue = |field, name: &str| match name {
            "" => Ok(None),
            name => validate::queue_name(field, name).map(Some),
        };
        let mut source = parse_optional_queue("source_queue", &request.source_queue)?;
        let target = parse_optional_queue("target_queue", &request.target_queue)?;
        let limit = Some(request.max_messages).filter(|&max| max > 0).map(|max| format!("at most {max}"));
        caller.audit.set_request(&[
            audit::labelled("source", &request.source_queue),
            audit::labelled("target", &request.target_queue),
            audit::sequences(&request.sequences),
            limit.unwrap_or_default(),
        ]);
        let selected = match request.sequences {
            sequences if sequences.is_empty() => None,
            mut selected => {
                validate::item_count("sequences", selected.len(), self.limits.batch_items)?;
                selected.sort_unstable_by(|a, b| b.cmp(a));
                selected.dedup();
                Some(selected)
            }
        };
        if let Some(target) = &target {
            check_target(target, &queue)?;
            self.authorize(&caller, &[Permission::Publish, Permission::Manage], target)?;
            self.broker.show(target.clone()).await?;
        }
        let mut view = self.broker.show(queue.clone()).await?;
        let means_own_messages = source.as_ref().map_or(target.is_some(), |source| *source != queue);
        if !means_own_messages && !self.holds_dead_letters(&view).await? {
            let Some(found) = self.find_dead_letter_queue(&caller, &view.record).await? else {
                let nothing_moved = proto::RedriveMessagesResponse::default();
                return Ok(Box::pin(futures_util::stream::iter([Ok(nothing_moved)])));
            };
            target.iter().try_for_each(|target| check_target(target, &found.record.name))?;
            (view, source) = (found, Some(queue));
        }
        let moves_left = if request.max_messages == 0 { u64::MAX } else { request.max_messages };
        let run = RedriveRun {
            services: self,
            caller,
            queue: view.record.name.clone(),
            source,
            target,
            source_exists_cache: HashMap::new(),
            scan_position: Sequence(0),
            scan_end: view.record.next_sequence,
            moved: 0,
            skipped: 0,
            destinations: BTreeSet::new(),
            moves_left,
            selected,
            pending_error: None,
        };
        Ok(Box::pin(try_unfold(Some(run), |run| async {
            match run {
                // A step can fail after it or an earlier one has moved messages.
                Some(run) => run.step().await.map(Some).map_err(|status| maybe_applied(&status)),
                None => Ok(None),
            }
        })))
    }

    /// Whether the queue is a dead-letter queue, or was one and still has dead letters on its first page.
    async fn holds_dead_letters(&self, view: &QueueView) -> Result<bool, Status> {
        if view.is_dead_letter_queue {
            return Ok(true);
        }
        let page_request = PageRequest { from: Sequence(0), count: STEP_MESSAGES_MAX };
        let page = self.broker.peek(view.record.name.clone(), page_request, None, STEP_BYTES_MAX).await?;
        Ok(page.items.iter().any(|peeked| dead_letter_source(&peeked.message.content).is_some()))
    }

    /// The named or default dead-letter queue of `source`, if it exists. The caller must be allowed to manage
    /// it.
    pub(super) async fn find_dead_letter_queue(
        &mut self,
        caller: &Caller,
        source: &QueueRecord,
    ) -> Result<Option<QueueView>, Status> {
        let named = source.settings.dead_letter_queue.clone();
        let Some(name) = named.clone().or_else(|| source.name.default_dead_letter_queue()) else {
            return Ok(None);
        };
        let is_target = |view: &QueueView| named.is_some() || view.record.origin == QueueOrigin::Server;
        let view = match self.broker.show(name.clone()).await {
            Ok(view) if is_target(&view) => view,
            Ok(_) | Err(BrokerError::NoQueue(_)) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        self.authorize(caller, &[Permission::Manage], &name)?;
        Ok(Some(view))
    }

    /// Moves messages out of `from`, retrying while the store applies backpressure.
    pub(super) async fn move_with_retry(
        &self,
        from: &QueueName,
        moves: Vec<MessageMove>,
    ) -> Result<MoveResult, Status> {
        loop {
            match self.broker.move_messages(from.clone(), moves.clone()).await {
                Err(BrokerError::StoreBehind) => tokio::time::sleep(RETRY_INTERVAL).await,
                result => return result.map_err(Status::from),
            }
        }
    }
}

fn check_target(target: &QueueName, queue: &QueueName) -> Result<(), InvalidField> {
    if target == queue || target.namespace() != queue.namespace() {
        let problem = format!("{target} must be another queue in the namespace of {queue}");
        return Err(InvalidField::new("target_queue", problem));
    }
    Ok(())
}

impl RedriveRun {
    /// Processes one page. Returns the progress, and the state for the next step unless this was the last.
    async fn step(mut self) -> Result<(proto::RedriveMessagesResponse, Option<Self>), Status> {
        if let Some(pending_error) = self.pending_error.take() {
            return Err(pending_error);
        }
        let next = self.move_page().await?;
        let view = self.services.broker.show(self.queue.clone()).await?;
        let next =
            next.filter(|&next| self.pending_error.is_some() || next < self.scan_end && self.moves_left > 0);
        let remaining =
            if next.is_some() { (view.depth.ready + view.depth.dead).min(self.moves_left) } else { 0 };
        let dead_letter_queue = self.queue.to_string();
        let progress = proto::RedriveMessagesResponse {
            moved: self.moved,
            remaining,
            dead_letter_queue,
            skipped: self.skipped,
        };
        Ok((progress, next.map(|scan_position| Self { scan_position, ..self })))
    }

    /// Moves the eligible messages of the next page, and returns where the following page starts.
    async fn move_page(&mut self) -> Result<Option<Sequence>, Status> {
        let page = self.read_page().await?;
        let mut moves = Vec::new();
        for peeked in page.items {
            if moves.len() as u64 == self.moves_left || peeked.message.sequence >= self.scan_end {
                break;
            }
            let source = dead_letter_source(&peeked.message.content);
            if self.source.is_some() && self.source != source {
                continue;
            }
            match self.plan_move(peeked, source).await? {
                Some(planned) => moves.push(planned),
                None => self.skipped += 1,
            }
        }
        if moves.is_empty() {
            return Ok(page.next);
        }
        self.destinations.extend(moves.iter().map(|planned| planned.to.clone()));
        // Before the move too, because it takes effect even if the call is cancelled meanwhile.
        self.audit_progress();
        let MoveResult { messages: moved, superseded, full } =
            self.services.move_with_retry(&self.queue, moves).await?;
        self.skipped += superseded;
        self.moved += moved;
        self.audit_progress();
        self.moves_left = self.moves_left.saturating_sub(moved);
        if let Some(full) = full {
            self.pending_error = Some(full.into());
            return Ok(Some(self.scan_position));
        }
        Ok(page.next)
    }

    fn audit_progress(&self) {
        let destinations = self.destinations.iter().map(QueueName::as_str).collect::<Vec<_>>().join(" ");
        self.caller.audit.set_result(&format!("moved {} from {} to {destinations}", self.moved, self.queue));
    }

    /// The messages of the next page, in any state.
    async fn read_page(&mut self) -> Result<Page<PeekedMessage, Sequence>, Status> {
        let Some(selected) = &mut self.selected else {
            let page_request = PageRequest { from: self.scan_position, count: STEP_MESSAGES_MAX };
            return Ok(self
                .services
                .broker
                .peek(self.queue.clone(), page_request, None, STEP_BYTES_MAX)
                .await?);
        };
        let batch: Vec<_> =
            selected.iter().rev().take(STEP_MESSAGES_MAX).map(|&sequence| Sequence(sequence)).collect();
        let mut page = self.services.broker.find(self.queue.clone(), batch.clone(), STEP_BYTES_MAX).await?;
        let scanned_count =
            batch.iter().filter(|&&sequence| page.next.is_none_or(|next| sequence < next)).count();
        selected.truncate(selected.len() - scanned_count);
        page.next = selected.last().map(|&next| Sequence(next));
        Ok(page)
    }

    /// Chooses a message's destination. Returns `None` if it stays in the dead-letter queue.
    async fn plan_move(
        &mut self,
        PeekedMessage { message, sub_queue, state, .. }: PeekedMessage,
        source: Option<QueueName>,
    ) -> Result<Option<MessageMove>, Status> {
        if !matches!(state, MessageState::Ready | MessageState::Dead) {
            return Ok(None);
        }
        // A worker must not get an empty message in place of one that disk damage has destroyed.
        let reason = dead_letter_attribute(&message.content, "reason");
        if message.content.is_lost() || reason.as_deref() == Some(REASON_DISK_DAMAGE) {
            return Ok(None);
        }
        // An old version of a job must not run after a newer one, unless the caller singles it out for another queue.
        let is_singled_out = self.selected.is_some() && self.target.is_some() && self.target != source;
        let if_replaced = if is_singled_out { IfReplaced::Move } else { IfReplaced::Skip };
        let target = self.target.clone().or(source);
        let Some(target) = target.filter(|target| *target != self.queue) else { return Ok(None) };
        if self.target.is_none() && !self.source_exists(&target).await? {
            return Ok(None);
        }
        Ok(Some(MessageMove { message, sub_queue, to: target, if_replaced }))
    }

    async fn source_exists(&mut self, name: &QueueName) -> Result<bool, Status> {
        if let Some(&exists) = self.source_exists_cache.get(name) {
            return Ok(exists);
        }
        let authorization =
            self.services.authorize(&self.caller, &[Permission::Publish, Permission::Manage], name);
        authorization.map_err(|denied| {
            if self.caller.can_see(name) { denied } else { redact_hidden_source(&denied, &self.queue) }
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
fn redact_hidden_source(denied: &Status, queue: &QueueName) -> Status {
    let message = format!(
        "messages of {queue} came from a queue that you may not see; set a target_queue (`--target`) or \
         source_queue (`--source`) that you can publish to, or use a token with more permissions"
    );
    status::redacted(denied, message)
}
