//! The Ack, Nack and Extend calls, which all take a list of receipts. A receipt identifies one delivery.
//!
//! A list above the server's limit is split into several calls. If the server rejects a receipt, the call
//! still succeeds, and returns that receipt as a [`FailedReceipt`].

use std::collections::HashMap;
use std::time::Duration;

use crate::message::proto_duration;
use crate::message::truncate;
use crate::rpc::{Rpc, call};
use crate::{CallError, Error, ReceiptFailure, proto};

/// The maximum number of receipts in one call.
pub(crate) const RECEIPTS_MAX: usize = 10_000;
/// The maximum length of a nack's reason, in bytes.
pub(crate) const REASON_BYTES_MAX: usize = 1024;
/// The longest delay of a nack.
const DELAY_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// A receipt that the server rejected in an ack, nack or extension.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedReceipt {
    /// The receipt as it was sent.
    pub receipt: String,
    /// Why it was rejected.
    pub reason: ReceiptFailure,
}

/// Options for a nack. The default requeues the message with the queue's retry backoff.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Nack {
    /// The delay before the next delivery, cut to 30 days; `None` for the queue's retry backoff.
    pub delay: Option<Duration>,
    /// Dead-letter the message now instead of retrying it.
    pub dead_letter: bool,
    /// Why the message failed. It is cut to 1 KiB, and kept as the message's last failure.
    pub reason: String,
    /// Work on the message never started: it is ready again immediately, and the attempt does not count.
    pub unstarted: bool,
    /// The message did not fail, but cannot be processed yet: it comes back after `delay`, and the attempt
    /// does not count. At most one of `dead_letter`, `unstarted` and `snooze` may be set.
    pub snooze: bool,
}

impl Nack {
    /// Requeues with the queue's retry backoff.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Requeues after `delay`.
    #[must_use]
    pub fn after(delay: Duration) -> Self {
        Self { delay: Some(delay), ..Self::default() }
    }

    /// Requeues after `delay`, without counting the attempt.
    #[must_use]
    pub fn snooze(delay: Duration) -> Self {
        Self { snooze: true, ..Self::after(delay) }
    }

    /// Dead-letters the message with `reason`.
    #[must_use]
    pub fn dead_letter(reason: impl Into<String>) -> Self {
        Self { dead_letter: true, reason: reason.into(), ..Self::default() }
    }

    /// Requeues immediately, without counting the attempt.
    #[must_use]
    pub fn unstarted() -> Self {
        Self { unstarted: true, ..Self::default() }
    }

    /// Refuses options that contradict each other. One invalid nack would fail a whole heartbeat.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        let kinds = [self.dead_letter, self.unstarted, self.snooze].into_iter().filter(|is_set| *is_set);
        let is_delayed = self.delay.is_some_and(|delay| !delay.is_zero());
        let problem = match kinds.count() {
            2.. => "a nack may set only one of `dead_letter`, `unstarted` and `snooze`",
            1 if is_delayed && !self.snooze => "a nack with `dead_letter` or `unstarted` may have no `delay`",
            _ => return Ok(()),
        };
        Err(Error::InvalidArgument(CallError::unprocessed(problem)))
    }

    fn action(&self) -> proto::NackAction {
        match self {
            Self { dead_letter: true, .. } => proto::NackAction::DeadLetter,
            Self { snooze: true, .. } => proto::NackAction::Snooze,
            Self { unstarted: true, .. } => proto::NackAction::Unstarted,
            _ => proto::NackAction::Retry,
        }
    }

    pub(crate) fn request(&self, queue: &str, receipts: Vec<String>) -> proto::NackRequest {
        proto::NackRequest {
            queue: queue.to_owned(),
            receipts,
            delay: self.delay.map(|delay| proto_duration(delay.min(DELAY_MAX))),
            action: self.action().into(),
            reason: truncate(&self.reason, REASON_BYTES_MAX).to_owned(),
            leave: false,
        }
    }
}

impl Rpc {
    pub(crate) async fn ack<S: AsRef<str>>(
        &self,
        queue: &str,
        receipts: &[S],
    ) -> Result<Vec<FailedReceipt>, Error> {
        let mut failed = Vec::new();
        for receipts in receipts.chunks(RECEIPTS_MAX) {
            let request = proto::AckRequest {
                queue: queue.to_owned(),
                receipts: to_owned_strings(receipts),
                results: HashMap::new(),
                any_attempt: false,
                leave: false,
            };
            let response = call!(self, queue_service, ack, request).await?;
            failed.extend(response.failures.into_iter().map(FailedReceipt::from));
        }
        Ok(failed)
    }

    pub(crate) async fn nack<S: AsRef<str>>(
        &self,
        queue: &str,
        receipts: &[S],
        options: &Nack,
    ) -> Result<Vec<FailedReceipt>, Error> {
        options.validate()?;
        let mut failed = Vec::new();
        for receipts in receipts.chunks(RECEIPTS_MAX) {
            let request = options.request(queue, to_owned_strings(receipts));
            let response = call!(self, queue_service, nack, request).await?;
            failed.extend(response.failures.into_iter().map(FailedReceipt::from));
        }
        Ok(failed)
    }

    pub(crate) async fn extend<S: AsRef<str>>(
        &self,
        queue: &str,
        receipts: &[S],
        lease: Option<Duration>,
    ) -> Result<Vec<FailedReceipt>, Error> {
        let mut failed = Vec::new();
        for receipts in receipts.chunks(RECEIPTS_MAX) {
            let request = proto::ExtendRequest {
                queue: queue.to_owned(),
                receipts: to_owned_strings(receipts),
                lease_duration: lease.map(proto_duration),
                ..Default::default()
            };
            let response = call!(self, queue_service, extend, request).await?;
            failed.extend(response.failures.into_iter().map(FailedReceipt::from));
        }
        Ok(failed)
    }
}

impl From<proto::ReceiptFailure> for FailedReceipt {
    fn from(failure: proto::ReceiptFailure) -> Self {
        Self { reason: failure.reason().into(), receipt: failure.receipt }
    }
}

fn to_owned_strings<S: AsRef<str>>(receipts: &[S]) -> Vec<String> {
    receipts.iter().map(|receipt| receipt.as_ref().to_owned()).collect()
}
