//! Turns a gRPC status into an [`Error`], and decides whether the server certainly did nothing.

use std::{error::Error as _, iter::successors};

use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::{Error, Refusal, one_line};

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        if let Some(own) = own_error(&status) {
            return own;
        }
        let details = status.get_error_details();
        let mut refusal = Refusal {
            message: one_line(status.message()),
            reason: details.error_info().map(|info| info.reason.clone()),
            retry_after: details.retry_info().and_then(|info| info.retry_delay),
            unprocessed: is_refusal(status.code()),
        };
        refusal.unprocessed |= matches!(refusal.reason.as_deref(), Some("DRAINING" | "NO_LEADER"));
        if refusal.message.is_empty() {
            refusal.message = status.code().description().to_owned();
        }
        match status.code() {
            Code::NotFound => Self::NotFound(refusal),
            Code::AlreadyExists => Self::AlreadyExists(refusal),
            Code::InvalidArgument | Code::OutOfRange => Self::InvalidArgument(refusal),
            Code::FailedPrecondition => Self::FailedPrecondition(refusal),
            Code::Aborted => Self::Aborted(refusal),
            Code::ResourceExhausted => Self::ResourceExhausted(refusal),
            Code::Unauthenticated => Self::Unauthenticated(refusal),
            Code::PermissionDenied => Self::PermissionDenied(refusal),
            Code::Unavailable => Self::Unavailable(refusal),
            Code::DeadlineExceeded => Self::DeadlineExceeded(refusal),
            Code::Cancelled => Self::Cancelled(refusal),
            Code::Unimplemented => Self::Unimplemented(refusal),
            Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => Self::Internal(refusal),
        }
    }
}

/// The error behind a status that the client made itself. A status that came from the server has no source.
fn own_error(status: &Status) -> Option<Error> {
    successors(status.source(), |&error| error.source()).find_map(|error| error.downcast_ref()).cloned()
}

/// Whether the server says so before it does anything.
fn is_refusal(code: Code) -> bool {
    match code {
        Code::NotFound
        | Code::AlreadyExists
        | Code::InvalidArgument
        | Code::OutOfRange
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::ResourceExhausted
        | Code::Unauthenticated
        | Code::PermissionDenied
        | Code::Unimplemented => true,
        Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::DeadlineExceeded
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss => false,
    }
}
