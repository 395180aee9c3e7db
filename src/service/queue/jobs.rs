//! Messages with an id: `GetMessage`, `CancelMessage`, and the results and progress of workers.
//!
//! Invariant: calls that wait leave room for the other calls of their token and their connection. A call that
//! finds no room answers at once, and says when to ask again.

use std::collections::HashMap;

use bbq_api::is_server_attribute;
use bbq_broker::{
    Cancellation, ClockView, DeadLetterAttributes, JobRef, JobState, JobStatus, Results, Settlement, WaitFor,
    dead_letter_attribute,
};
use bbq_types::{
    AckResult, Content, Millis, OutcomeKind, PROGRESS_BYTES_MAX, QueueName, QueueOrigin, RESULT_BYTES_MAX,
    Receipt, Sequence,
};
use bytes::Bytes;
use prost::Message as _;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Response, Status};
use xxhash_rust::xxh3::xxh3_64;

use crate::service::caller::{Caller, Permission, allows};
use crate::service::status::InvalidField;
use crate::service::validate::{self, ID_BYTES_MAX, PAGE_BYTES_MAX};
use crate::service::{Services, audit, digest, proto, wire};

/// How long a call that could not wait should pause.
const RETRY_AFTER: Millis = Millis::seconds(1);
/// How long a call should pause whose wait was ended by a handover, or by the stop of a node.
const RETRY_AFTER_HANDOVER: Millis = Millis(20);
/// How often `GetMessage` looks for a message that keeps moving, before it answers without it.
const READ_TRIES_MAX: usize = 3;

impl Services {
    /// `for_any_job` is the permission for the jobs of other publishers.
    fn authorize_job(
        &mut self,
        caller: &Caller,
        for_any_job: Permission,
        queue: &str,
        id: String,
    ) -> Result<JobRef, Status> {
        let queue = validate::queue_name("queue", queue)?;
        self.authorize(caller, &[Permission::Publish, for_any_job], &queue)?;
        let hash = validate::hash_id("id", &id, ID_BYTES_MAX)?;
        let hash = hash.ok_or_else(|| {
            InvalidField::new("id", "is required; use the id that the message was published with")
        })?;
        let only_if_published_by =
            (!caller.can(for_any_job, &queue)).then(|| digest::of_publisher(&caller.identity.name));
        Ok(JobRef { queue, id, hash: hash.into(), only_if_published_by, only_if_sequence: None })
    }

    pub(super) async fn describe_message(
        &mut self,
        caller: &Caller,
        request: proto::GetMessageRequest,
    ) -> Result<Response<proto::GetMessageResponse>, Status> {
        let job = self.authorize_job(caller, Permission::Read, &request.queue, request.id)?;
        let wait = validate::wait(request.wait)?;
        let (status, pause) = self.await_status(caller, &job, wait, request.version).await?;
        let retry_after = pause.map(wire::duration);
        if request.include_message {
            // Memory is reserved only now, so that a waiting call holds none.
            let build = async {
                let (status, content) = self.follow_message(&job, status).await?;
                let response = self.job_response(caller, &job, status, content.as_ref());
                let message = content.and_then(|content| visible_message(caller, &job, &content));
                if message.is_some() {
                    caller.audit.set_result("read the message");
                }
                Ok(proto::GetMessageResponse { retry_after, message, ..response })
            };
            return self.large_page(caller, build).await;
        }
        // The status is still useful without the errors that only its dead letter has, so this read may fail.
        let permit = if lacks_error(&status) || is_dead_after_retries(&status) {
            self.read_permit(caller).ok()
        } else {
            None
        };
        let content = match permit {
            Some(_permit) => self.read_message(&status).await.unwrap_or_default(),
            None => None,
        };
        let response = self.job_response(caller, &job, status, content.as_ref());
        Ok(Response::new(proto::GetMessageResponse { retry_after, ..response }))
    }

    /// The message of a job, if it is still where `status` says.
    async fn read_message(&self, status: &JobStatus) -> Result<Option<Content>, Status> {
        let Some((queue, sequence)) = status.location.clone() else { return Ok(None) };
        let found = match self.broker.find(queue, vec![sequence], PAGE_BYTES_MAX).await.map_err(Status::from)
        {
            // The queue has just been deleted.
            Err(error) if error.code() == Code::NotFound => None,
            page => page?.items.pop(),
        };
        // A queue that was deleted and created again reuses its sequence numbers.
        Ok(found.map(|peeked| peeked.message.content).filter(|content| content.id_and_kind().0 == status.id))
    }

    /// Reads the message of a job that may have moved or finished since `status`. Returns the status that goes with it.
    async fn follow_message(
        &self,
        job: &JobRef,
        mut status: JobStatus,
    ) -> Result<(JobStatus, Option<Content>), Status> {
        for _ in 0..READ_TRIES_MAX {
            let content = self.read_message(&status).await?;
            if content.is_some() || status.location.is_none() {
                return Ok((status, content));
            }
            (status, _) = self.broker.job(job.clone(), None).await?;
        }
        Ok((status, None))
    }

    /// Builds a response without `message` and `retry_after`, and reports the read to the audit log.
    fn job_response(
        &self,
        caller: &Caller,
        job: &JobRef,
        mut status: JobStatus,
        content: Option<&Content>,
    ) -> proto::GetMessageResponse {
        if !is_publisher(caller, &status) {
            caller.audit.set_request(&[audit::labelled("id", &job.id)]);
        }
        if lacks_error(&status) {
            status.last_error = content.and_then(|it| dead_letter_attribute(it, "error")).map(Into::into);
        }
        let is_visible = |queue: &QueueName| {
            queue.without_dead_letter_suffix() == Some(job.queue.as_str()) || caller.can_see(queue)
        };
        // A finished message that is still stored is a dead letter.
        let dead_letter =
            status.location.take().filter(|(queue, _)| status.is_finished() && is_visible(queue));
        let may_redrive =
            dead_letter.as_ref().is_some_and(|(holder, _)| may_redrive(caller, holder, &job.queue));
        let may_cancel = caller.can(Permission::Manage, &job.queue)
            || caller.can(Permission::Publish, &job.queue) && is_publisher(caller, &status);
        let consumer = status.consumer.take().filter(|_| caller.can(Permission::Read, &job.queue));
        let (dead_letter_queue, dead_letter_sequence) =
            dead_letter.map_or_default(|(queue, sequence)| (queue.to_string(), sequence.0));
        let has_moved = status.is_finished() && status.earlier_errors.is_empty();
        let mut status = status_to_proto(status, self.broker.clock());
        if has_moved && let Some(content) = content {
            status.earlier_errors =
                wire::earlier_errors_of_dead_letter(&DeadLetterAttributes::of(&content.message()));
        }
        proto::GetMessageResponse {
            status: Some(status),
            dead_letter_queue,
            dead_letter_sequence,
            consumer_name: consumer.map_or_default(|consumer| consumer.name.clone()),
            may_cancel,
            may_redrive,
            ..proto::GetMessageResponse::default()
        }
    }

    /// Waits until the job finishes, or differs from a `version` other than 0. If it cannot wait that long, also
    /// returns how long the caller should pause.
    async fn await_status(
        &self,
        caller: &Caller,
        job: &JobRef,
        wait: Millis,
        version: u64,
    ) -> Result<(JobStatus, Option<Millis>), Status> {
        let deadline = Instant::now() + wait.into();
        let permits = (wait > Millis(0)).then(|| self.waiting_calls.admit(caller));
        let wait_for = if version == 0 { WaitFor::Outcome } else { WaitFor::AnyChange };
        let mut wait_for = matches!(permits, Some(Some(_))).then_some(wait_for);
        loop {
            let (status, changed) = self.broker.job(job.clone(), wait_for).await?;
            let is_answer = status.is_finished()
                || version != 0 && version != status_to_proto(status.clone(), self.broker.clock()).version;
            if is_answer {
                return Ok((status, None));
            }
            let Some(changed) = changed else {
                let has_no_room = matches!(permits, Some(None));
                return Ok((status, has_no_room.then_some(RETRY_AFTER)));
            };
            let waited = tokio::select! {
                waited = timeout_at(deadline, changed) => waited,
                () = caller.finish.fired() => return Ok((status, Some(RETRY_AFTER_HANDOVER))),
            };
            if waited.is_err() || Instant::now() >= deadline {
                wait_for = None;
            }
        }
    }

    pub(super) async fn cancel_by_id(
        &mut self,
        caller: &Caller,
        request: proto::CancelMessageRequest,
    ) -> Result<proto::CancelMessageResponse, Status> {
        let job = self.authorize_job(caller, Permission::Manage, &request.queue, request.id)?;
        let job =
            JobRef { only_if_sequence: (request.sequence > 0).then_some(Sequence(request.sequence)), ..job };
        // A cancel takes effect even if its caller hangs up, so it is audited until it is known to be harmless.
        if job.only_if_published_by.is_none() {
            caller.audit.set_request(&[audit::labelled("id", &job.id)]);
        }
        let reply = self.broker.cancel_job(job).await.map_err(Status::from);
        let is_harmless = match &reply {
            Ok((_, status)) => is_publisher(caller, status),
            Err(error) => error.code() == Code::NotFound,
        };
        if is_harmless {
            caller.audit.set_request(&[]);
        }
        let (cancellation, status) = reply?;
        let result = match cancellation {
            Cancellation::Cancelled => proto::CancelResult::Cancelled,
            Cancellation::Requested => proto::CancelResult::Requested,
            Cancellation::TooLate => proto::CancelResult::TooLate,
        };
        caller.audit.set_result(result.as_str_name().trim_start_matches("CANCEL_RESULT_"));
        Ok(proto::CancelMessageResponse {
            result: result.into(),
            status: Some(status_to_proto(status, self.broker.clock())),
        })
    }
}

fn is_publisher(caller: &Caller, status: &JobStatus) -> bool {
    status.publisher == digest::of_publisher(&caller.identity.name)
}

/// Whether the caller may move a dead letter from `holder` back to `source`.
fn may_redrive(caller: &Caller, holder: &QueueName, source: &QueueName) -> bool {
    let is_default = holder.without_dead_letter_suffix() == Some(source.as_str());
    let origin = if is_default { QueueOrigin::Server } else { QueueOrigin::User };
    allows(&caller.identity, &[Permission::Manage], holder, origin) && caller.can(Permission::Publish, source)
}

/// Whether a dead job has no error text. The text expires with the outcome, but the dead letter has a copy.
fn lacks_error(status: &JobStatus) -> bool {
    matches!(status.state, JobState::Finished { kind: OutcomeKind::DeadLettered, .. })
        && status.last_error.as_deref().is_none_or(str::is_empty)
}

fn is_dead_after_retries(status: &JobStatus) -> bool {
    matches!(status.state, JobState::Finished { kind: OutcomeKind::DeadLettered, .. }) && status.attempts > 1
}

/// The server's attributes include the name and address of a worker, which a mere publisher may not see.
fn visible_message(caller: &Caller, job: &JobRef, content: &Content) -> Option<proto::Message> {
    let mut message = proto::Message::decode(content.message()).ok()?;
    if !caller.can(Permission::Read, &job.queue) {
        message.attributes.retain(|key, _| !is_server_attribute(key));
    }
    Some(message)
}

pub(super) fn status_to_proto(status: JobStatus, clock: &ClockView) -> proto::MessageStatus {
    let JobStatus {
        id,
        kind,
        state,
        sequence,
        published_at,
        started_at,
        attempts,
        last_error,
        is_unhandled,
        earlier_errors,
        pause,
        progress,
        result,
        ..
    } = status;
    let time = |at| wire::timestamp(clock.wall(at));
    let mut status = proto::MessageStatus {
        id,
        kind,
        sequence: sequence.0,
        published_at: Some(time(published_at)),
        started_at: started_at.map(time),
        attempts,
        last_error: last_error.as_deref().unwrap_or_default().to_owned(),
        unhandled: is_unhandled,
        earlier_errors: wire::earlier_errors(&earlier_errors, clock),
        pause: pause.map(|(group, pause)| {
            let (kind, fairness_key) = wire::group(group);
            proto::Pause {
                kind,
                fairness_key,
                paused_at: Some(time(pause.since)),
                paused_until: pause.until.map(time),
            }
        }),
        progress,
        result_dropped: result == AckResult::Dropped,
        result: if let AckResult::Kept(result) = result { result } else { Bytes::new() },
        ..proto::MessageStatus::default()
    };
    let state = match state {
        JobState::Ready => proto::JobState::Ready,
        JobState::Scheduled { until } => {
            status.ready_at = Some(time(until));
            proto::JobState::Scheduled
        }
        JobState::Retrying { until } => {
            status.ready_at = until.map(time);
            proto::JobState::Retrying
        }
        JobState::Running { is_cancelled } => {
            status.cancel_requested = is_cancelled;
            proto::JobState::Running
        }
        JobState::Finished { kind, at } => {
            let (state, drop_reason) = final_state(kind);
            status.finished_at = at.map(time);
            status.drop_reason = drop_reason.into();
            state
        }
    };
    status.state = state.into();
    proto::MessageStatus { version: xxh3_64(&status.encode_to_vec()).max(1), ..status }
}

pub(super) fn final_state(kind: OutcomeKind) -> (proto::JobState, proto::DropReason) {
    match kind {
        OutcomeKind::Acked => (proto::JobState::Succeeded, proto::DropReason::Unspecified),
        OutcomeKind::DeadLettered | OutcomeKind::Discarded => {
            (proto::JobState::Dead, proto::DropReason::Unspecified)
        }
        OutcomeKind::Cancelled => (proto::JobState::Cancelled, proto::DropReason::Unspecified),
        OutcomeKind::Replaced => (proto::JobState::Replaced, proto::DropReason::Unspecified),
        OutcomeKind::Expired => (proto::JobState::Expired, proto::DropReason::Unspecified),
        OutcomeKind::Overflow => (proto::JobState::Dropped, proto::DropReason::Overflow),
        OutcomeKind::Deleted => (proto::JobState::Dropped, proto::DropReason::Deleted),
        OutcomeKind::Purged => (proto::JobState::Dropped, proto::DropReason::Purged),
        OutcomeKind::Moved => (proto::JobState::Dropped, proto::DropReason::Moved),
    }
}

/// The non-empty results of `receipts`. They are copied, because a slice would keep the whole request in memory.
pub(super) fn parse_results(receipts: &[String], results: &HashMap<String, Bytes>) -> Results {
    if results.is_empty() {
        return Results::default();
    }
    let parse = |receipt: &String| {
        let result = match results.get(receipt).filter(|result| !result.is_empty())? {
            result if result.len() > RESULT_BYTES_MAX => AckResult::Dropped,
            result => AckResult::Kept(Bytes::copy_from_slice(result)),
        };
        Some((receipt.parse().ok()?, result))
    };
    receipts.iter().filter_map(parse).collect()
}

pub(super) fn ack_settlement(receipts: &[String], results: &HashMap<String, Bytes>) -> Settlement {
    let results = parse_results(receipts, results);
    if results.is_empty() { Settlement::Ack } else { Settlement::AckWithResults(results) }
}

/// Leaves out malformed receipts, and progress that is too large.
pub(super) fn parse_progress(progress: &HashMap<String, Bytes>) -> Vec<(Receipt, Bytes)> {
    let fitting = progress.iter().filter(|(_, progress)| progress.len() <= PROGRESS_BYTES_MAX);
    fitting
        .filter_map(|(receipt, progress)| Some((receipt.parse().ok()?, Bytes::copy_from_slice(progress))))
        .collect()
}
