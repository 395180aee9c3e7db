//! Turns a gRPC status into an [`Error`], and decides whether the server certainly did nothing.

use std::error::Error as _;

use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::{Error, Refusal, one_line, root};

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
    let mut source = status.source();
    source?;
    while let Some(error) = source {
        if let Some(own) = error.downcast_ref::<Error>() {
            return Some(own.clone());
        }
        if let Some(error) = error.downcast_ref::<h2::Error>()
            && error.is_remote()
            && error.reason() == Some(h2::Reason::REFUSED_STREAM)
        {
            return Some(Error::unprocessed("the server did not take the call (REFUSED_STREAM)"));
        }
        // Not a stream, but the whole connection ended under the call. A proxy resets the stream when it loses its own connection.
        if let Some(error) = error.downcast_ref::<h2::Error>()
            && (error.is_go_away() || error.is_io() || error.reason() == Some(h2::Reason::INTERNAL_ERROR))
        {
            return Some(Error::unavailable(format!("the connection was lost: {error}")));
        }
        if error.is::<tonic::TimeoutExpired>() {
            return Some(Error::DeadlineExceeded(Refusal::local("no answer before the deadline")));
        }
        if error.is::<tonic::ConnectError>() {
            return Some(Error::unprocessed(format!("the connection is lost: {}", root(error))));
        }
        source = error.source();
    }
    // hyper reports a connection that broke under a call as unknown, or as cancelled without a reset from the peer.
    let reset = status.message().starts_with("h2 protocol error");
    match status.code() {
        Code::Unknown => Some(Error::unavailable(format!("the connection was lost: {}", deepest(status)))),
        Code::Cancelled if !reset => {
            Some(Error::unavailable(format!("the connection was lost: {}", deepest(status))))
        }
        _ => None,
    }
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

fn deepest(status: &Status) -> String {
    status.source().map_or_else(|| one_line(status.message()), root)
}
