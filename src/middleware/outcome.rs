//! How a call ended, for metrics, traces and the audit log.

use http::HeaderMap;
use tonic::{Code, Status};

/// A call's outcome as gRPC names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallOutcome(Code);

impl CallOutcome {
    /// The caller went away first.
    pub const CANCELLED: Self = Self(Code::Cancelled);
    /// The response ended without a status.
    pub const UNKNOWN: Self = Self(Code::Unknown);
    /// How many outcomes there are.
    pub const COUNT: usize = 17;

    /// Reads the outcome from headers or trailers. `None` if they hold no status.
    #[must_use]
    pub fn of_headers(headers: &HeaderMap) -> Option<Self> {
        headers.get(Status::GRPC_STATUS).map(|code| Self(Code::from_bytes(code.as_bytes())))
    }

    /// The outcome of a body that failed.
    #[must_use]
    pub fn of_error(error: &Status) -> Self {
        Self(error.code())
    }

    /// Its place among all outcomes, below [`Self::COUNT`].
    #[must_use]
    pub fn index(self) -> usize {
        usize::try_from(i32::from(self.0)).unwrap_or_default()
    }

    /// Its name in gRPC's specification.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self.0 {
            Code::Ok => "OK",
            Code::Cancelled => "CANCELLED",
            Code::Unknown => "UNKNOWN",
            Code::InvalidArgument => "INVALID_ARGUMENT",
            Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
            Code::NotFound => "NOT_FOUND",
            Code::AlreadyExists => "ALREADY_EXISTS",
            Code::PermissionDenied => "PERMISSION_DENIED",
            Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
            Code::FailedPrecondition => "FAILED_PRECONDITION",
            Code::Aborted => "ABORTED",
            Code::OutOfRange => "OUT_OF_RANGE",
            Code::Unimplemented => "UNIMPLEMENTED",
            Code::Internal => "INTERNAL",
            Code::Unavailable => "UNAVAILABLE",
            Code::DataLoss => "DATA_LOSS",
            Code::Unauthenticated => "UNAUTHENTICATED",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_has_a_place() {
        let places = (0..=16).map(|code| CallOutcome(Code::from(code)).index()).collect::<Vec<_>>();
        assert_eq!(places, (0..CallOutcome::COUNT).collect::<Vec<_>>());
        assert_eq!(CallOutcome(Code::Unauthenticated).name(), "UNAUTHENTICATED");
    }
}
