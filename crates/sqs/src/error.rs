//! The errors of the SQS API, and their mapping from gRPC statuses.
//!
//! Frameworks act on an error's code: they create a missing queue, retry a throttled call, or drop a stale
//! receipt. Some also match its text, so the errors that Amazon has keep Amazon's wording.

use std::fmt::Display;

use bbq_api::reason::Reason;
use http::StatusCode;
use tonic::{Code, Status};

/// How many characters of a client's value an error repeats.
const ECHO_CHARS_MAX: usize = 256;

macro_rules! error_kinds {
    ($($variant:ident = $status:literal, $shape:literal, $code:literal;)+) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(super) enum ErrorKind {
            $($variant,)+
        }

        impl ErrorKind {
            /// The HTTP status, the error's name in the JSON protocol, and its code in the Query protocol.
            fn spec(self) -> (u16, &'static str, &'static str) {
                match self {
                    $(Self::$variant => ($status, $shape, $code),)+
                }
            }
        }
    };
}

error_kinds! {
    AccessDenied = 403, "AccessDeniedException", "AccessDenied";
    BatchEntryIdsNotDistinct = 400, "BatchEntryIdsNotDistinct", "AWS.SimpleQueueService.BatchEntryIdsNotDistinct";
    BatchRequestTooLong = 400, "BatchRequestTooLong", "AWS.SimpleQueueService.BatchRequestTooLong";
    EmptyBatchRequest = 400, "EmptyBatchRequest", "AWS.SimpleQueueService.EmptyBatchRequest";
    IncompleteSignature = 400, "IncompleteSignatureException", "IncompleteSignature";
    InternalFailure = 500, "InternalFailure", "InternalFailure";
    InvalidAction = 400, "UnknownOperationException", "InvalidAction";
    InvalidAttributeName = 400, "InvalidAttributeName", "InvalidAttributeName";
    InvalidAttributeValue = 400, "InvalidAttributeValue", "InvalidAttributeValue";
    InvalidBatchEntryId = 400, "InvalidBatchEntryId", "AWS.SimpleQueueService.InvalidBatchEntryId";
    InvalidClientTokenId = 403, "UnrecognizedClientException", "InvalidClientTokenId";
    InvalidMessageContents = 400, "InvalidMessageContents", "InvalidMessageContents";
    InvalidParameterValue = 400, "InvalidParameterValueException", "InvalidParameterValue";
    MalformedQueryString = 400, "MalformedQueryString", "MalformedQueryString";
    MessageNotInflight = 400, "MessageNotInflight", "AWS.SimpleQueueService.MessageNotInflight";
    MissingAction = 400, "MissingAction", "MissingAction";
    MissingAuthenticationToken = 403, "MissingAuthenticationTokenException", "MissingAuthenticationToken";
    MissingParameter = 400, "MissingRequiredParameterException", "MissingParameter";
    OverLimit = 403, "OverLimit", "OverLimit";
    QueueDoesNotExist = 400, "QueueDoesNotExist", "AWS.SimpleQueueService.NonExistentQueue";
    QueueNameExists = 400, "QueueNameExists", "QueueAlreadyExists";
    ReceiptHandleIsInvalid = 404, "ReceiptHandleIsInvalid", "ReceiptHandleIsInvalid";
    RequestEntityTooLarge = 413, "RequestEntityTooLargeException", "RequestEntityTooLarge";
    RequestExpired = 400, "RequestExpired", "RequestExpired";
    RequestThrottled = 403, "RequestThrottled", "RequestThrottled";
    RequestTimeout = 408, "RequestTimeoutException", "RequestTimeout";
    ResourceNotFound = 404, "ResourceNotFoundException", "ResourceNotFoundException";
    Serialization = 400, "SerializationException", "SerializationException";
    ServiceUnavailable = 503, "ServiceUnavailable", "ServiceUnavailable";
    SignatureDoesNotMatch = 403, "InvalidSignatureException", "SignatureDoesNotMatch";
    TooManyEntriesInBatchRequest = 400, "TooManyEntriesInBatchRequest",
        "AWS.SimpleQueueService.TooManyEntriesInBatchRequest";
    UnsupportedOperation = 400, "UnsupportedOperation", "AWS.SimpleQueueService.UnsupportedOperation";
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Error {
    pub(super) kind: ErrorKind,
    pub(super) message: String,
    /// The reason of the gRPC error that caused this one.
    pub(super) reason: Option<Reason>,
}

impl ErrorKind {
    pub(super) fn with(self, message: impl Into<String>) -> Error {
        Error { kind: self, message: message.into(), reason: None }
    }

    pub(super) fn status(self) -> StatusCode {
        StatusCode::from_u16(self.spec().0).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    /// The name in the JSON protocol's `__type`.
    pub(super) fn shape(self) -> &'static str {
        self.spec().1
    }

    /// The code in the Query protocol, in the JSON protocol's `x-amzn-query-error`, and in batch results.
    pub(super) fn code(self) -> &'static str {
        self.spec().2
    }

    pub(super) fn is_sender_fault(self) -> bool {
        !self.status().is_server_error()
    }
}

impl Error {
    /// An `InvalidParameterValue` with this text.
    pub(super) fn invalid(message: impl Into<String>) -> Self {
        ErrorKind::InvalidParameterValue.with(message)
    }

    /// An `InvalidParameterValue` that repeats the value.
    pub(super) fn invalid_value(parameter: &str, value: &str, reason: impl Display) -> Self {
        Self::invalid(format!("Value {} for parameter {parameter} is invalid. Reason: {reason}", echo(value)))
    }

    pub(super) fn invalid_action(action: &str) -> Self {
        ErrorKind::InvalidAction.with(format!("The action {} is not valid for this endpoint.", echo(action)))
    }

    pub(super) fn missing(parameter: &str) -> Self {
        ErrorKind::MissingParameter.with(format!("The request must contain the parameter {parameter}."))
    }

    pub(super) fn no_queue() -> Self {
        ErrorKind::QueueDoesNotExist.with("The specified queue does not exist.")
    }

    pub(super) fn unknown_key() -> Self {
        ErrorKind::InvalidClientTokenId.with(
            "The access key ID is unknown, expired, rotated or revoked. Create a key with `bbq token create NAME --sqs`.",
        )
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let reason = Reason::from_status(&status);
        let kind = match (reason, status.code()) {
            (Some(Reason::QueueNotFound), _) => return Self { reason, ..Self::no_queue() },
            (_, Code::Unauthenticated) => return Self { reason, ..Self::unknown_key() },
            (Some(Reason::QueueExists), _) => ErrorKind::QueueNameExists,
            (Some(Reason::LimitExceeded | Reason::RequestTooLarge | Reason::DeadLetterCycle), _)
            | (_, Code::InvalidArgument) => ErrorKind::InvalidParameterValue,
            (Some(Reason::TooManyQueues), _) => ErrorKind::OverLimit,
            (_, Code::ResourceExhausted | Code::Aborted) => ErrorKind::RequestThrottled,
            (_, Code::PermissionDenied) => ErrorKind::AccessDenied,
            (_, Code::FailedPrecondition) => ErrorKind::UnsupportedOperation,
            (_, Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled) => {
                ErrorKind::ServiceUnavailable
            }
            _ => ErrorKind::InternalFailure,
        };
        Self { kind, message: status.message().to_owned(), reason }
    }
}

/// The start of a client's value, for an error message.
pub(super) fn echo(value: &str) -> &str {
    value.char_indices().nth(ECHO_CHARS_MAX).map_or(value, |(end, _)| &value[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client must retry what the API says is worth retrying, and SDKs decide that by these two errors.
    #[test]
    fn every_reason_with_a_retry_delay_maps_to_an_error_that_clients_retry() {
        for reason in Reason::ALL.iter().filter(|reason| reason.spec().retry_ms.is_some()) {
            let kind = Error::from(reason.status("")).kind;
            assert!(
                matches!(kind, ErrorKind::ServiceUnavailable | ErrorKind::RequestThrottled),
                "{reason:?}"
            );
        }
    }
}
