//! `Heartbeat`: a worker's acks, nacks, renewal and status in one call to the broker.

use bbq_broker::{Heartbeat, ResponseNumber, Settlement};
use bbq_types::{LEASE_MAX, LEASE_MIN, Millis};
use tonic::Status;

use super::ack::{nack_settlement, receipt_failures, receipt_text};
use super::jobs;
use super::subscribe::{parse_worker_status, session_id};
use crate::service::caller::{Caller, Permission};
use crate::service::proto::{HeartbeatRequest, HeartbeatResponse};
use crate::service::status::InvalidField;
use crate::service::{Services, validate, wire};

/// The most receipts in a heartbeat. It does not follow `limits.batch_items`, because a worker must be able to
/// list all that it holds.
const RECEIPTS_MAX: usize = 20_000;
/// The most nacks in a heartbeat. Each is a command in the log.
const NACKS_MAX: usize = 1000;
/// The longest time between two renewals, so that a worker notices a dead connection even with long leases.
const RENEW_AFTER_MAX: Millis = Millis::seconds(20);

impl Services {
    pub(super) async fn apply_heartbeat(
        &mut self,
        caller: &Caller,
        request: HeartbeatRequest,
    ) -> Result<HeartbeatResponse, Status> {
        let queue = validate::queue_name("queue", &request.queue)?;
        self.authorize(caller, &[Permission::Consume], &queue)?;
        let (heartbeat, receipts) = parse_heartbeat(caller, request)?;
        let result = self.broker.heartbeat(queue, heartbeat).await?;
        let renew_after = result.renew_after.map(|after| after.min(RENEW_AFTER_MAX));
        Ok(HeartbeatResponse {
            failures: receipt_failures(&result.failures, &receipts),
            lease_duration: result.lease_duration.map(wire::duration),
            renew_after: renew_after.map(wire::duration),
            cancelled: result.cancelled.iter().map(receipt_text).collect(),
        })
    }
}

/// Also returns the texts of all receipts, in the order of the heartbeat's settlements.
fn parse_heartbeat(
    caller: &Caller,
    request: HeartbeatRequest,
) -> Result<(Heartbeat, Vec<String>), InvalidField> {
    let session = session_id(caller, &request.session)?
        .ok_or_else(|| InvalidField::new("session", "is required; use that of the worker's Subscribe"))?;
    let status = parse_worker_status(request.status.unwrap_or_default())?;
    if request.nacks.len() > NACKS_MAX {
        let problem = format!(
            "has {} items, the limit is {NACKS_MAX}; send the rest in the next heartbeat",
            request.nacks.len()
        );
        return Err(InvalidField::over_limit("nacks", problem));
    }

    let mut groups = vec![(jobs::ack_settlement(&request.acks, &request.results), request.acks)];
    for (index, nack) in request.nacks.into_iter().enumerate() {
        let settlement =
            nack_settlement(&nack).map_err(|invalid| invalid.within(&format!("nacks[{index}]")))?;
        groups.push((settlement, nack.receipts));
    }
    if let Some(renewal) = request.renewal {
        let duration =
            renewal.lease_duration.map(|duration| validate::clamped(duration, LEASE_MIN, LEASE_MAX));
        groups.push((Settlement::Extend(duration), renewal.receipts));
    }
    let count: usize = groups.iter().map(|(_, receipts)| receipts.len()).sum();
    if count > RECEIPTS_MAX {
        let problem = format!(
            "and the nacks and renewals have {count} receipts, the limit is {RECEIPTS_MAX}; send the rest in the next heartbeat"
        );
        return Err(InvalidField::over_limit("acks", problem));
    }

    let mut texts = Vec::with_capacity(count);
    let mut settlements = Vec::with_capacity(groups.len());
    for (settlement, receipts) in groups {
        settlements.push((settlement, receipts.iter().map(|receipt| receipt.parse()).collect()));
        texts.extend(receipts);
    }
    let progress = jobs::parse_progress(&request.progress);
    let last_response = ResponseNumber(request.last_response);
    Ok((Heartbeat { session, number: request.number, status, last_response, settlements, progress }, texts))
}
