//! The requests about messages with an id: status, progress, cancellation and outcomes.

use bbq_store::{IdDetail, IdQuery, LogKey};
use bbq_types::{QueueName, Receipt, ReceiptFailure};
use bytes::Bytes;

use super::status::JobStatus;
use super::watchers::{Changed, WaitFor};
use super::{Cancellation, JobRef, reports};
use crate::batch::{Outgoing, prepare_response};
use crate::call::{Page, PageRequest};
use crate::error::BrokerError;
use crate::handle::requests;
use crate::jobs;
use crate::request::{Context, FeatureRequest};
use crate::state::State;
use crate::waiting::names::id_queries;

requests! {
    /// A request about jobs.
    enum JobRequest;

    /// Records the progress of leased messages, and returns those `receipts` whose messages are cancelled.
    Progress => pub fn report_progress(
        queue: QueueName, receipts: Vec<Result<Receipt, ReceiptFailure>>, progress: Vec<(Receipt, Bytes)>
    ) -> Vec<Receipt>;
    /// Returns the status of the newest message with an id. If it is unfinished, `wait_for` asks for a signal too.
    GetJob => pub fn job(job: JobRef, wait_for: Option<WaitFor>) -> (JobStatus, Option<Changed>);
    /// Removes the newest message with an id, and asks the consumer of a leased one to stop. Safe to retry.
    CancelJob => pub fn cancel_job(job: JobRef) -> (Cancellation, JobStatus);
    /// Lists outcomes before `page_request.from`, newest first. A page may be short without being the last.
    Outcomes => pub fn outcomes(queue: QueueName, page_request: PageRequest<LogKey>) -> Page<JobStatus, LogKey>;
}

impl FeatureRequest for JobRequest {
    fn run(self: Box<Self>, context: Context<'_>) -> Option<Outgoing> {
        let Context { state, batch, found, streams, .. } = context;
        let response = match *self {
            Self::Progress { queue, receipts, progress, reply } => {
                let cancelled = state.queue_id(&queue).map(|id| {
                    reports::record_progress(state, id, &progress);
                    reports::cancelled_among(state, id, &receipts)
                });
                prepare_response(reply, cancelled)
            }
            // During a shutdown, calls that would stay open are refused: this one, backups and watches.
            Self::GetJob { wait_for: Some(_), reply, .. } if streams.is_draining() => {
                prepare_response(reply, Err(BrokerError::Draining))
            }
            Self::GetJob { job, wait_for, reply } => {
                prepare_response(reply, jobs::get(state, batch, &job, found, wait_for))
            }
            Self::CancelJob { job, reply } => {
                prepare_response(reply, jobs::cancel(state, batch, &job, found))
            }
            Self::Outcomes { queue, page_request, reply } => {
                jobs::list_outcomes(state, batch, &queue, page_request, reply)
            }
        };
        Some(response)
    }

    fn id_queries(&self, state: &State) -> Vec<IdQuery> {
        match self {
            Self::GetJob { job, .. } | Self::CancelJob { job, .. } => {
                id_queries(job.key(state), IdDetail::Full)
            }
            Self::Progress { .. } | Self::Outcomes { .. } => Vec::new(),
        }
    }

    fn reads_messages(&self) -> bool {
        matches!(self, Self::Outcomes { .. })
    }
}
