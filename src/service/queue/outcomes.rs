//! `ListOutcomes`: searches a queue's finished messages, newest first.
//!
//! Outcomes are stored in the order of their time, so a range of time reads only the outcomes within it. The other
//! conditions are checked on each outcome.
//!
//! Invariant: a call reads a bounded number of outcomes, in steps between which the broker does other work.

use std::time::{SystemTime, UNIX_EPOCH};

use bbq_broker::{ClockView, JobState, JobStatus, LogKey, Page, PageRequest};
use bbq_types::{QueueName, Sequence, Timestamp};
use tonic::Status;

use super::jobs::{final_state, status_to_proto};
use crate::service::caller::{Caller, Permission};
use crate::service::status::InvalidField;
use crate::service::validate::{self, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX, SEARCH_BYTES_MAX};
use crate::service::{Services, proto};

/// The most steps of one call. Each reads up to [`PAGE_SIZE_MAX`] outcomes.
const STEPS_MAX: usize = 50;
/// Later than every outcome, and within the range of a [`LogKey`]: about the year 37,000.
const TIME_MAX_MS: u64 = 1 << 50;

/// The conditions that are checked on each outcome. The default matches all.
#[derive(Default, PartialEq)]
struct Filter {
    kind: String,
    state: Option<proto::JobState>,
    /// In lower case.
    search: String,
}

impl Filter {
    fn parse(request: &proto::ListOutcomesRequest) -> Result<Self, InvalidField> {
        use proto::JobState::{Cancelled, Dead, Dropped, Expired, Replaced, Succeeded, Unspecified};

        validate::kind("kind", &request.kind)?;
        validate::max_len("search", &request.search, SEARCH_BYTES_MAX)?;
        let state = match proto::JobState::try_from(request.state) {
            Ok(Unspecified) => None,
            Ok(state @ (Succeeded | Dead | Cancelled | Expired | Dropped | Replaced)) => Some(state),
            _ => {
                let problem = "must be a final state, such as SUCCEEDED or DEAD; PeekMessages lists unfinished messages";
                return Err(InvalidField::new("state", problem));
            }
        };
        Ok(Self { kind: request.kind.clone(), state, search: request.search.to_ascii_lowercase() })
    }

    fn matches(&self, status: &JobStatus) -> bool {
        let JobState::Finished { kind: outcome, .. } = status.state else { return false };
        let contains = |text: &str| text.to_ascii_lowercase().contains(&self.search);
        (self.kind.is_empty() || self.kind == status.kind)
            && self.state.is_none_or(|state| state == final_state(outcome).0)
            && (self.search.is_empty()
                || contains(&status.id)
                || status.last_error.as_deref().is_some_and(contains))
    }
}

impl Services {
    pub(in crate::service) async fn list_recent_outcomes(
        mut self,
        caller: &Caller,
        request: proto::ListOutcomesRequest,
    ) -> Result<proto::ListOutcomesResponse, Status> {
        let queue = validate::queue_name("queue", &request.queue)?;
        self.authorize(caller, &[Permission::Read], &queue)?;
        let page_size =
            validate::bounded("page_size", request.page_size, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX)? as usize;
        let filter = Filter::parse(&request)?;
        let clock = self.broker.clock();
        let since = position_of_time("since", request.since, clock)?.unwrap_or(LogKey(0));
        let until = position_of_time("until", request.until, clock)?.unwrap_or(LogKey::END);
        if since > until {
            return Err(InvalidField::new("since", "is later than `until`; swap the two").into());
        }

        let mut response = proto::ListOutcomesResponse::default();
        let mut next = Some(parse_page_token(&request.page_token)?.min(until));
        for _ in 0..STEPS_MAX {
            let Some(from) = next else { break };
            if response.outcomes.len() == page_size {
                break;
            }
            let count = if filter == Filter::default() {
                page_size - response.outcomes.len()
            } else {
                PAGE_SIZE_MAX as usize
            };
            let Page { items, next: after_step } =
                self.broker.outcomes(queue.clone(), PageRequest { from, count }).await?;
            next = after_step.filter(|&key| key > since);
            let mut passed = from;
            for status in items.into_iter().take_while(|status| position_of(status) >= since) {
                if response.outcomes.len() == page_size {
                    next = Some(passed);
                    break;
                }
                passed = position_of(&status);
                response.scanned += 1;
                if filter.matches(&status) {
                    response.outcomes.push(status_to_proto(status, clock));
                }
            }
        }
        response.next_page_token = next.map_or_default(|next| format!("{:x}", next.0));
        Ok(response)
    }

    /// Counts the outcomes from before `cutoff`, in at most `pages_max` reads. Also returns whether more are left.
    pub(in crate::service) async fn count_outcomes(
        &self,
        queue: &QueueName,
        cutoff: Timestamp,
        pages_max: usize,
    ) -> Result<(u64, bool), Status> {
        let mut count = 0;
        let mut next = Some(LogKey::new(cutoff, Sequence(0)));
        for _ in 0..pages_max {
            let Some(from) = next else { break };
            let request = PageRequest { from, count: PAGE_SIZE_MAX as usize };
            let page = self.broker.outcomes(queue.clone(), request).await?;
            count += page.items.len() as u64;
            next = page.next;
        }
        Ok((count, next.is_some()))
    }
}

fn parse_page_token(token: &str) -> Result<LogKey, InvalidField> {
    if token.is_empty() {
        return Ok(LogKey::END);
    }
    u128::from_str_radix(token, 16).map(LogKey).map_err(|_| {
        InvalidField::new(
            "page_token",
            "is not a next_page_token of this call; leave it empty for the first page",
        )
    })
}

fn position_of(status: &JobStatus) -> LogKey {
    match status.state {
        JobState::Finished { at: Some(at), .. } => LogKey::new(at, status.sequence),
        _ => LogKey::END,
    }
}

/// The position before the outcomes of a wall-clock time. The engine's clock has another origin.
fn position_of_time(
    field: &str,
    time: Option<prost_types::Timestamp>,
    clock: &ClockView,
) -> Result<Option<LogKey>, InvalidField> {
    let Some(time) = time else { return Ok(None) };
    let time = SystemTime::try_from(time)
        .map_err(|_| InvalidField::new(field, "is not a valid Timestamp; its seconds count from 1970"))?;
    // Outcomes have whole milliseconds, so a part of one counts as the next.
    let wall_ms = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos().div_ceil(1_000_000);
    let wall_ms = u64::try_from(wall_ms).unwrap_or(u64::MAX).min(TIME_MAX_MS);
    let now = clock.now();
    let at = Timestamp((now.0 + wall_ms).saturating_sub(clock.wall(now).0));
    Ok(Some(LogKey::new(at, Sequence(0))))
}
