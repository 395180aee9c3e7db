//! Why a stream failed, whether quinn, the guard or h3 has noticed it.
//!
//! The adapter's own failures pass through h3 as opaque errors, so that h3 never closes a connection for them.

use h3::error::{Code, ConnectionError, LocalError, StreamError};
use h3::quic::StreamErrorIncoming;

/// Why reading or writing a stream failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamFailure {
    /// RESET_STREAM or STOP_SENDING.
    #[error("the peer reset the stream")]
    Reset(Code),
    #[error("the connection was lost")]
    ConnectionLost,
    #[error("the stream was cut short")]
    Truncated,
    #[error("the call has already ended")]
    Stopped,
    #[error("the peer violated HTTP/3 ({0})")]
    Protocol(Code),
    #[error("the headers or trailers are too large: the limit is {0} bytes")]
    TooLarge(u64),
    #[error("timed out waiting for the headers")]
    HeaderTimeout,
    #[error("there is no memory for another stream")]
    NoMemory,
}

impl StreamFailure {
    /// The failure that `error` was made from, if any.
    pub(crate) fn within(error: &StreamErrorIncoming) -> Option<Self> {
        let StreamErrorIncoming::Unknown(error) = error else { return None };
        error.downcast_ref().copied()
    }

    /// The code with which we reset and stop the stream.
    #[must_use]
    pub const fn code(self) -> Code {
        match self {
            Self::Reset(_) | Self::ConnectionLost | Self::Stopped => Code::H3_REQUEST_CANCELLED,
            Self::Truncated => Code::H3_REQUEST_INCOMPLETE,
            Self::Protocol(code) => code,
            Self::TooLarge(_) => Code::H3_EXCESSIVE_LOAD,
            // Tells the client that nothing was processed, so it may retry.
            Self::HeaderTimeout | Self::NoMemory => Code::H3_REQUEST_REJECTED,
        }
    }
}

impl From<StreamFailure> for StreamErrorIncoming {
    fn from(failure: StreamFailure) -> Self {
        Self::Unknown(Box::new(failure))
    }
}

impl From<StreamError> for StreamFailure {
    fn from(error: StreamError) -> Self {
        match error {
            StreamError::Undefined(error) => {
                error.downcast().map_or(Self::ConnectionLost, |failure| *failure)
            }
            StreamError::HeaderTooBig { max_size, .. } => Self::TooLarge(max_size),
            // The server has sent GOAWAY, so h3 did not send the request.
            StreamError::RemoteClosing => Self::Reset(Code::H3_REQUEST_REJECTED),
            StreamError::StreamError { code, .. }
            | StreamError::ConnectionError(ConnectionError::Local {
                error: LocalError::Application { code, .. },
            }) => Self::Protocol(code),
            _ => Self::ConnectionLost,
        }
    }
}

impl From<quinn::ReadError> for StreamFailure {
    fn from(error: quinn::ReadError) -> Self {
        match error {
            quinn::ReadError::Reset(code) => Self::Reset(code.into_inner().into()),
            quinn::ReadError::ClosedStream => Self::Stopped,
            _ => Self::ConnectionLost,
        }
    }
}

impl From<quinn::WriteError> for StreamFailure {
    fn from(error: quinn::WriteError) -> Self {
        match error {
            quinn::WriteError::Stopped(code) => Self::Reset(code.into_inner().into()),
            quinn::WriteError::ClosedStream => Self::Stopped,
            _ => Self::ConnectionLost,
        }
    }
}
