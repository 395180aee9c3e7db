//! `Ack`, `Nack` and `Extend`: end or renew the leases that receipts name.
//!
//! Invariant: a receipt that has no effect is listed in the response. It fails neither the call nor the others.

use std::sync::Arc;

use bbq_broker::{FailedReceipt, Receipts, Settlement};
use bbq_types::{
    LEASE_MAX, LEASE_MIN, Millis, PROGRESS_BYTES_MAX, RETRY_DELAY_MAX, Receipt, ReceiptFailure as Failure,
    Retry,
};
use tonic::Status;

use super::jobs;
use crate::service::caller::{Caller, Permission};
use crate::service::proto::{
    AckRequest, ExtendRequest, ExtendResponse, NackAction, NackRequest, ReceiptFailure,
};
use crate::service::status::InvalidField;
use crate::service::{Services, proto, validate};

impl Services {
    pub(super) async fn ack_all(
        &mut self,
        caller: &Caller,
        request: AckRequest,
    ) -> Result<Vec<ReceiptFailure>, Status> {
        let AckRequest { queue, receipts, results, any_attempt, leave } = request;
        if any_attempt && !results.is_empty() {
            return Err(
                InvalidField::new("any_attempt", "cannot be combined with results; leave one unset").into()
            );
        }
        let settlement =
            if any_attempt { Settlement::AckAnyAttempt } else { jobs::ack_settlement(&receipts, &results) };
        if leave {
            self.leave(caller, &queue, &receipts).await?;
        }
        self.settle(caller, &queue, &receipts, settlement).await
    }

    pub(super) async fn nack_all(
        &mut self,
        caller: &Caller,
        request: NackRequest,
    ) -> Result<Vec<ReceiptFailure>, Status> {
        let settlement = nack_settlement(&request)?;
        if request.leave {
            self.leave(caller, &request.queue, &request.receipts).await?;
        }
        self.settle(caller, &request.queue, &request.receipts, settlement).await
    }

    pub(super) async fn extend_all(
        &mut self,
        caller: &Caller,
        request: ExtendRequest,
    ) -> Result<ExtendResponse, Status> {
        let (queue, receipts) = self.authorize_receipts(caller, &request.queue, &request.receipts)?;
        if let Some(bytes) =
            request.progress.values().map(bytes::Bytes::len).find(|&bytes| bytes > PROGRESS_BYTES_MAX)
        {
            let problem = format!("is {bytes} bytes, the limit is {PROGRESS_BYTES_MAX}; report less");
            return Err(InvalidField::over_limit("progress", problem).into());
        }
        let duration =
            request.lease_duration.map(|duration| validate::clamped(duration, LEASE_MIN, LEASE_MAX));
        let settlement = match duration {
            _ if !request.start => Settlement::Extend(duration),
            None => Settlement::Start,
            Some(_) => {
                let problem =
                    "cannot be combined with `start`, which keeps the lease's length; leave it unset";
                return Err(InvalidField::new("lease_duration", problem).into());
            }
        };
        let (failed, cancelled) = tokio::try_join!(
            self.broker.settle(queue.clone(), receipts.clone(), settlement),
            self.broker.report_progress(queue, receipts, jobs::parse_progress(&request.progress)),
        )?;
        Ok(ExtendResponse {
            failures: receipt_failures(&failed, &request.receipts),
            cancelled: cancelled.iter().map(receipt_text).collect(),
        })
    }

    fn authorize_receipts(
        &mut self,
        caller: &Caller,
        queue: &str,
        receipts: &[String],
    ) -> Result<Receipts, Status> {
        let queue = validate::queue_name("queue", queue)?;
        self.authorize(caller, &[Permission::Consume], &queue)?;
        Ok((queue, validate::receipts(receipts, &self.limits)?))
    }

    /// Must precede the settlement, which would otherwise bring the stream its next message.
    async fn leave(&mut self, caller: &Caller, queue: &str, receipts: &[String]) -> Result<(), Status> {
        let (queue, receipts) = self.authorize_receipts(caller, queue, receipts)?;
        Ok(self.broker.leave(queue, receipts).await?)
    }

    async fn settle(
        &mut self,
        caller: &Caller,
        queue: &str,
        receipts: &[String],
        settlement: Settlement,
    ) -> Result<Vec<ReceiptFailure>, Status> {
        let (queue, parsed_receipts) = self.authorize_receipts(caller, queue, receipts)?;
        let failed = self.broker.settle(queue, parsed_receipts, settlement).await?;
        Ok(receipt_failures(&failed, receipts))
    }
}

/// The typical length of an encoded receipt.
const RECEIPT_BYTES: usize = 24;

/// Formats a receipt with a single allocation, because this runs for every delivery.
pub(super) fn receipt_text(receipt: &Receipt) -> String {
    use std::fmt::Write as _;
    let mut text = String::with_capacity(RECEIPT_BYTES);
    // Writing to a `String` cannot fail.
    let _ = write!(text, "{receipt}");
    text
}

fn failure_reason(error: Failure) -> proto::ReceiptFailureReason {
    match error {
        Failure::Superseded => proto::ReceiptFailureReason::Superseded,
        Failure::Expired => proto::ReceiptFailureReason::Expired,
        Failure::Gone => proto::ReceiptFailureReason::Gone,
        Failure::DeadLettered => proto::ReceiptFailureReason::DeadLettered,
        Failure::TimedOut => proto::ReceiptFailureReason::TimedOut,
        Failure::Invalid => proto::ReceiptFailureReason::Invalid,
    }
}

/// Converts a lease that the consumer has lost.
pub(super) fn lost_lease((receipt, error): &(Receipt, Failure)) -> proto::ReceiptFailure {
    proto::ReceiptFailure { receipt: receipt_text(receipt), reason: failure_reason(*error).into() }
}

/// Pairs each failure with the receipt text from the request.
pub(super) fn receipt_failures(failed: &[FailedReceipt], receipts: &[String]) -> Vec<proto::ReceiptFailure> {
    failed
        .iter()
        .map(|&(index, error)| proto::ReceiptFailure {
            receipt: receipts.get(index).cloned().unwrap_or_default(),
            reason: failure_reason(error).into(),
        })
        .collect()
}

/// The length in bytes to which `NackRequest.reason` is cut.
const NACK_REASON_BYTES_MAX: usize = 1 << 10;
/// The delay of a snooze that names none.
const SNOOZE_DEFAULT: Millis = Millis::seconds(1);

/// A refused nack would leave its message to expire, so details that are out of range are corrected. Only a
/// request that contradicts itself is refused.
pub(super) fn nack_settlement(request: &proto::NackRequest) -> Result<Settlement, InvalidField> {
    let delay = request.delay.map(|delay| validate::clamped(delay, Millis(0), RETRY_DELAY_MAX));
    // `action()` returns `Unspecified` for an unknown number, as from a newer client.
    let retry = match request.action() {
        NackAction::Unspecified | NackAction::Retry => delay.map_or(Retry::Backoff, Retry::After),
        NackAction::DeadLetter => Retry::Never,
        NackAction::Snooze => Retry::Snooze(delay.unwrap_or(SNOOZE_DEFAULT)),
        NackAction::Unstarted => Retry::Unstarted,
    };
    if matches!(retry, Retry::Never | Retry::Unstarted) && delay.is_some_and(|delay| delay > Millis(0)) {
        let problem = "the actions DEAD_LETTER and UNSTARTED take effect at once; leave the delay unset";
        return Err(InvalidField::new("delay", problem));
    }
    let reason = &request.reason[..request.reason.floor_char_boundary(NACK_REASON_BYTES_MAX)];
    Ok(Settlement::Nack { retry, reason: Arc::from(reason) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nack_is_corrected_rather_than_refused() {
        let nack = |seconds, action: NackAction, reason: &str| {
            let delay = Some(prost_types::Duration { seconds, nanos: 0 });
            let request =
                NackRequest { delay, action: action.into(), reason: reason.to_owned(), ..Default::default() };
            nack_settlement(&request).ok()
        };
        let expected = |retry, reason: &str| Some(Settlement::Nack { retry, reason: reason.into() });
        let day = Millis::seconds(86_400);
        assert_eq!(nack(86_400, NackAction::Retry, ""), expected(Retry::After(day), ""));
        assert_eq!(nack(i64::MAX, NackAction::Snooze, ""), expected(Retry::Snooze(RETRY_DELAY_MAX), ""));
        assert_eq!(nack(-5, NackAction::Snooze, ""), expected(Retry::Snooze(Millis(0)), ""));
        assert_eq!(
            nack(-5, NackAction::Retry, &"€".repeat(400)),
            expected(Retry::After(Millis(0)), &"€".repeat(341))
        );
    }

    #[test]
    fn an_unset_or_unknown_action_is_a_retry() {
        for action in [0, 99, -1] {
            let settlement = nack_settlement(&NackRequest { action, ..Default::default() }).ok();
            assert_eq!(settlement, Some(Settlement::Nack { retry: Retry::Backoff, reason: "".into() }));
        }
    }

    #[test]
    fn an_immediate_action_with_a_delay_is_refused() {
        let delay = Some(prost_types::Duration { seconds: 5, nanos: 0 });
        for action in [NackAction::DeadLetter, NackAction::Unstarted] {
            let request = NackRequest { delay, action: action.into(), ..Default::default() };
            assert_eq!(nack_settlement(&request).unwrap_err().field, "delay");
        }
    }
}
