//! Messages with an id: `GetMessage`, `CancelMessage`, `ListOutcomes`, and the results and progress of workers.
//!
//! Invariant: calls that wait leave room for the other calls of their token and their connection. One that finds no
//! room answers at once, and says when to ask again.

use std::collections::HashMap;
use std::sync::Arc;

use bbq_broker::{
    Cancellation, ClockView, JobRef, JobState, JobStatus, LogKey, PageRequest, Results, Settlement, WaitFor,
};
use bbq_limits::{FairSemaphore, Permit};
use bbq_types::{AckResult, Duration, FairShare, OutcomeKind, PROGRESS_BYTES_MAX, RESULT_BYTES_MAX, Receipt};
use bytes::Bytes;
use prost::Message as _;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use xxhash_rust::xxh3::xxh3_64;

use crate::service::caller::{Caller, Permission};
use crate::service::status::InvalidField;
use crate::service::validate::{ID_BYTES_MAX, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX};
use crate::service::{Services, digest, proto, validate, wire};

/// A connection carries 1,024 calls.
const WAITING_PER_CONNECTION_MAX: u64 = 500;
/// How long a call that could not wait should pause.
const RETRY_AFTER: Duration = Duration::seconds(1);

/// The `GetMessage` calls that are waiting.
#[derive(Clone)]
pub(crate) struct WaitingCalls {
    by_token: FairSemaphore<Arc<str>>,
    by_connection: FairSemaphore<Arc<str>>,
}

impl WaitingCalls {
    /// `calls` is the limit on all calls. A lone token's waiting calls may take a quarter of it, which leaves an
    /// eighth for its streams.
    pub(crate) fn new(calls: usize) -> Self {
        Self {
            by_token: FairSemaphore::new(FairShare::new(calls as u64 / 2)),
            by_connection: FairSemaphore::new(FairShare::default()),
        }
    }

    /// How many calls of all tokens may wait.
    #[cfg(test)]
    pub(crate) fn limit(&self) -> u64 {
        self.by_token.usage(&"".into()).limit
    }

    fn admit(&self, caller: &Caller) -> Option<[Permit<Arc<str>>; 2]> {
        Some([
            self.by_token.try_acquire(&caller.identity.name.as_str().into(), 1).ok()?,
            self.by_connection
                .try_acquire_capped(&caller.peer.address_text().into(), WAITING_PER_CONNECTION_MAX)?,
        ])
    }
}

impl Services {
    fn authorize_job(&mut self, caller: &Caller, queue: &str, id: String) -> Result<JobRef, Status> {
        let queue = validate::queue_name("queue", queue)?;
        self.authorize(caller, &[Permission::Publish, Permission::Manage], &queue)?;
        let hash = validate::hash_id("id", &id, ID_BYTES_MAX)?;
        let hash = hash.ok_or_else(|| {
            InvalidField::new("id", "is required; use the id that the message was published with")
        })?;
        let only_if_published_by =
            (!caller.can_manage(&queue)).then(|| digest::of_publisher(&caller.identity.name));
        Ok(JobRef { queue, id, hash: hash.into(), only_if_published_by })
    }

    pub(super) async fn describe_message(
        &mut self,
        caller: &Caller,
        request: proto::GetMessageRequest,
    ) -> Result<proto::GetMessageResponse, Status> {
        let job = self.authorize_job(caller, &request.queue, request.id)?;
        let wait = validate::wait(request.wait)?;
        let deadline = Instant::now() + wait.into();
        let permits = (wait > Duration(0)).then(|| self.waiting_calls.admit(caller));
        let wait_for = if request.version == 0 { WaitFor::Outcome } else { WaitFor::AnyChange };
        let mut wait_for = matches!(permits, Some(Some(_))).then_some(wait_for);
        loop {
            let (status, changed) = self.broker.job(job.clone(), wait_for).await?;
            let is_finished = status.is_finished();
            let status = status_to_proto(status, self.broker.clock());
            let is_answer = is_finished || request.version != 0 && request.version != status.version;
            let Some(changed) = changed.filter(|_| !is_answer) else {
                let has_no_room = !is_answer && matches!(permits, Some(None));
                let retry_after = has_no_room.then(|| wire::duration(RETRY_AFTER));
                return Ok(proto::GetMessageResponse { status: Some(status), retry_after });
            };
            if timeout_at(deadline, changed).await.is_err() || Instant::now() >= deadline {
                wait_for = None;
            }
        }
    }

    pub(super) async fn cancel_by_id(
        &mut self,
        caller: &Caller,
        request: proto::CancelMessageRequest,
    ) -> Result<proto::CancelMessageResponse, Status> {
        let job = self.authorize_job(caller, &request.queue, request.id)?;
        let (cancellation, status) = self.broker.cancel_job(job).await?;
        let result = match cancellation {
            Cancellation::Cancelled => proto::CancelResult::Cancelled,
            Cancellation::Requested => proto::CancelResult::Requested,
            Cancellation::TooLate => proto::CancelResult::TooLate,
        };
        Ok(proto::CancelMessageResponse {
            result: result.into(),
            status: Some(status_to_proto(status, self.broker.clock())),
        })
    }

    pub(in crate::service) async fn list_recent_outcomes(
        mut self,
        caller: &Caller,
        request: proto::ListOutcomesRequest,
    ) -> Result<proto::ListOutcomesResponse, Status> {
        let queue = validate::queue_name("queue", &request.queue)?;
        self.authorize(caller, &[Permission::Manage], &queue)?;
        let count =
            validate::bounded("page_size", request.page_size, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX)? as usize;
        let from = match request.page_token.as_str() {
            "" => LogKey::END,
            token => LogKey(u128::from_str_radix(token, 16).map_err(|_| {
                InvalidField::new(
                    "page_token",
                    "is not a next_page_token of this call; leave it empty for the first page",
                )
            })?),
        };
        let page = self.broker.outcomes(queue, PageRequest { from, count }).await?;
        Ok(proto::ListOutcomesResponse {
            outcomes: page
                .items
                .into_iter()
                .map(|status| status_to_proto(status, self.broker.clock()))
                .collect(),
            next_page_token: page.next.map(|next| format!("{:x}", next.0)).unwrap_or_default(),
        })
    }
}

fn status_to_proto(status: JobStatus, clock: &ClockView) -> proto::MessageStatus {
    let JobStatus { id, state, sequence, published_at, started_at, attempts, last_error, progress, result } =
        status;
    let time = |at| wire::timestamp(clock.wall(at));
    let mut status = proto::MessageStatus {
        id,
        sequence: sequence.0,
        published_at: Some(time(published_at)),
        started_at: started_at.map(time),
        attempts,
        last_error: last_error.as_deref().unwrap_or_default().to_owned(),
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
            status.drop_reason = drop_reason.to_owned();
            state
        }
    };
    status.state = state.into();
    proto::MessageStatus { version: xxh3_64(&status.encode_to_vec()).max(1), ..status }
}

/// The state, and the `drop_reason`.
fn final_state(kind: OutcomeKind) -> (proto::JobState, &'static str) {
    match kind {
        OutcomeKind::Acked => (proto::JobState::Succeeded, ""),
        OutcomeKind::DeadLettered | OutcomeKind::Discarded => (proto::JobState::Dead, ""),
        OutcomeKind::Cancelled => (proto::JobState::Cancelled, ""),
        OutcomeKind::Replaced => (proto::JobState::Replaced, ""),
        OutcomeKind::Expired => (proto::JobState::Expired, ""),
        OutcomeKind::Overflow => (proto::JobState::Dropped, "overflow"),
        OutcomeKind::Deleted => (proto::JobState::Dropped, "deleted"),
        OutcomeKind::Purged => (proto::JobState::Dropped, "purged"),
        OutcomeKind::Moved => (proto::JobState::Dropped, "moved"),
    }
}

/// The non-empty results of `receipts`. They are copied, because a slice would keep the whole request in memory.
pub(super) fn parse_results(receipts: &[String], results: &HashMap<String, Bytes>) -> Results {
    let parse = |receipt: &String| {
        let result = match results.get(receipt).filter(|result| !result.is_empty())? {
            result if result.len() > RESULT_BYTES_MAX => AckResult::Dropped,
            result => AckResult::Kept(Bytes::copy_from_slice(result)),
        };
        Some((receipt.parse().ok()?, result))
    };
    receipts.iter().filter(|_| !results.is_empty()).filter_map(parse).collect()
}

pub(super) fn ack_settlement(receipts: &[String], results: &HashMap<String, Bytes>) -> Settlement {
    Some(parse_results(receipts, results))
        .filter(|it| !it.is_empty())
        .map_or(Settlement::Ack, Settlement::AckWithResults)
}

/// Leaves out malformed receipts, and progress that is too large.
pub(super) fn parse_progress(progress: &HashMap<String, Bytes>) -> Vec<(Receipt, Bytes)> {
    let fitting = progress.iter().filter(|(_, progress)| progress.len() <= PROGRESS_BYTES_MAX);
    fitting
        .filter_map(|(receipt, progress)| Some((receipt.parse().ok()?, Bytes::copy_from_slice(progress))))
        .collect()
}
