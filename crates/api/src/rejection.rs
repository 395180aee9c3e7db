//! The errors with which the middleware rejects or aborts a call.
//!
//! Each [`Rejection`] maps to a [`Reason`], which determines its gRPC code, and to a message that names the
//! limit and the remedy.
//!
//! Invariants: a rejection never reveals whether a token exists.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bbq_limits::{MemoryLow, ShareExhausted};
use bbq_types::{CertificateNames, Owner, Permission};
use http::{HeaderMap, Response};
use pin_project_lite::pin_project;
use tonic::Status;
use tonic::body::Body;

use crate::reason::Reason;

/// The reason a call is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The `grpc-timeout` header is malformed.
    BadTimeout {
        /// The header value, truncated to 32 characters.
        value: String,
    },
    /// The caller's deadline has passed.
    DeadlineExceeded {
        /// The time that `grpc-timeout` allowed.
        timeout: Duration,
    },
    /// The caller has used up its fair share of a limit.
    ShareExceeded {
        limit: SharedLimit,
        owner: Owner,
        /// The caller's usage and the total limit.
        usage: ShareExhausted,
    },
    /// An unauthenticated call was evicted to admit a newer one.
    Evicted { owner: Owner },
    /// The process uses nearly all of its memory budget.
    MemoryLow(MemoryLow),
    /// Memory is low, and the caller already holds several of `resource`, such as "connections".
    NoMemoryForMore { resource: &'static str, owner: Owner, low: MemoryLow },
    /// No request data arrived for `idle`.
    UploadStalled { idle: Duration },
    /// The token does not have the required permission on any queue.
    NoPermission {
        /// The token's name.
        name: String,
        /// The permissions that would have allowed the call.
        any_of: &'static [Permission],
    },
    /// The caller has reached its quota of concurrent calls or streams.
    OverQuota {
        /// The token's name.
        name: String,
        /// `calls` or `streams`.
        resource: &'static str,
        limit: u64,
    },
    /// The token was revoked during the call.
    TokenRevoked {
        /// The token's name.
        name: String,
    },
    /// The token expired during the call. The caller may already have a new one.
    TokenExpired {
        /// The token's name.
        name: String,
    },
    /// No token matches the client certificate.
    UnknownCertificate(CertificateNames),
    /// The JWT is invalid for the given reason.
    BadJwt(String),
    /// None of the issuer's known keys has signed the JWT.
    UnknownJwtKey,
    /// The JWT's `kid` is unknown, and the issuer's keys cannot be fetched.
    JwtKeysUnavailable,
    /// The call carries no bearer token.
    NoToken,
    /// The token is malformed, unknown, expired or revoked. The caller is not told which.
    BadToken,
}

/// A request extension for a Subscribe call that was admitted beyond a limit. Unless the call resumes leases,
/// the service must refuse it with this rejection.
#[derive(Clone, Debug)]
pub struct OnlyToResume(pub Rejection);

/// Describes a limit that callers share fairly, for error messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedLimit {
    pub reason: Reason,
    /// The limited resource, in the plural, such as "connections".
    pub resource: &'static str,
    /// The configuration key of the limit.
    pub setting: &'static str,
    /// The remedy.
    pub advice: &'static str,
}

impl SharedLimit {
    /// Authenticated unary calls.
    pub const CALLS: Self = Self {
        reason: Reason::TooManyCalls,
        resource: "calls in flight",
        setting: "memory",
        advice: "wait for some to finish, use several token names, or, on a small server, raise `memory`",
    };
    /// Streams and long polls.
    pub const STREAMS: Self = Self {
        resource: "streams and long polls",
        advice: "close some, let each take more messages at a time, use several token names, or, on a small \
                 server, raise `memory`",
        ..Self::CALLS
    };
    /// The consumers on one connection.
    pub const CONSUMERS_PER_CONNECTION: Self = Self {
        resource: "consumers on one connection",
        setting: "a fixed limit",
        advice: "open another connection, or set a proxy's max_concurrent_streams to this limit",
        ..Self::CALLS
    };
    /// The stream tables that connections keep after a burst of calls.
    pub const STREAM_TABLES: Self = Self {
        resource: "bytes for the concurrent calls of its connections",
        advice: "retry, send batches, make fewer calls at once on each connection, or raise `memory`",
        ..Self::CALLS
    };
    /// Open connections.
    pub const CONNECTIONS: Self = Self {
        reason: Reason::TooManyConnections,
        resource: "connections",
        setting: "a limit of the server",
        advice: "close some, share one client in each process, or use several token names. For gRPC and SQS, \
                 you can also raise `memory` and, for TCP, the limit on open files",
    };
    /// Buffered request bytes.
    pub const UPLOADS: Self = Self {
        reason: Reason::TooManyUploads,
        resource: "request bytes in flight",
        setting: "memory",
        advice: "send fewer or smaller requests at a time, or give the server more memory",
    };
    /// Calls that are waiting for JWT verification.
    pub const NEW_JWTS: Self = Self {
        resource: "calls with a new JWT",
        setting: "a fixed limit",
        advice: "reuse each JWT for many calls",
        ..Self::CALLS
    };
    /// Unauthenticated calls.
    pub const UNAUTHENTICATED_CALLS: Self = Self { resource: "calls without a token", ..Self::CALLS };
}

impl Rejection {
    fn reason(&self) -> Reason {
        match self {
            Self::BadTimeout { .. } => Reason::BadTimeout,
            Self::DeadlineExceeded { .. } => Reason::DeadlineExceeded,
            Self::ShareExceeded { limit, .. } => limit.reason,
            Self::Evicted { .. } | Self::OverQuota { .. } => Reason::TooManyCalls,
            Self::MemoryLow(_) | Self::NoMemoryForMore { .. } => Reason::MemoryLow,
            Self::UploadStalled { .. } => Reason::UploadStalled,
            Self::NoPermission { .. } => Reason::PermissionMissing,
            Self::NoToken | Self::UnknownCertificate(_) => Reason::NoToken,
            Self::BadToken | Self::BadJwt(_) | Self::UnknownJwtKey => Reason::BadToken,
            Self::TokenRevoked { .. } => Reason::TokenRevoked,
            Self::TokenExpired { .. } => Reason::TokenExpired,
            Self::JwtKeysUnavailable => Reason::JwtKeysUnavailable,
        }
    }

    fn message(&self) -> String {
        match self {
            Self::BadTimeout { value } => {
                format!("grpc-timeout {value:?} must be 1 to 8 digits followed by one of H, M, S, m, u, n")
            }
            Self::DeadlineExceeded { timeout } => format!("the call's deadline of {timeout:?} has passed"),
            Self::ShareExceeded {
                limit: SharedLimit { resource, setting, advice, .. },
                owner,
                usage: ShareExhausted { held, limit },
            } => {
                format!(
                    "{owner} has reached its share of {resource}: it holds {held} of {limit} ({setting}), \
                     and the rest is reserved for other callers; {advice}"
                )
            }
            Self::Evicted { owner } => format!(
                "too many calls without a token from {owner}, so the oldest was evicted \
                 (memory); close unused calls, or raise `memory`"
            ),
            Self::MemoryLow(MemoryLow { used, budget }) => format!(
                "the server refuses publishes, because it uses {} of {} MiB of memory; consumers go on, so \
                 retry later, or raise `memory`",
                used >> 20,
                budget >> 20
            ),
            Self::NoMemoryForMore { resource, owner, low } => format!(
                "{owner} gets no further {resource}, because the server uses {} of {} MiB of memory; close \
                 some, retry later, or raise `memory`",
                low.used >> 20,
                low.budget >> 20
            ),
            Self::UploadStalled { idle } => {
                format!("no request data arrived for {idle:?} (limits.upload_idle_ms); send it again")
            }
            Self::NoPermission { name, any_of } => {
                let permissions =
                    any_of.iter().map(|permission| permission.as_str()).collect::<Vec<_>>().join(" or ");
                format!(
                    "token {name} lacks the permission {permissions} in all its grants; use a token that has it"
                )
            }
            Self::OverQuota { name, resource, limit } => {
                format!(
                    "token {name} has reached its quota of {limit} open {resource} (quotas.tokens); wait for \
                     some to finish, or raise the quota"
                )
            }
            Self::TokenRevoked { name } => {
                format!("token {name} was revoked during this call; create a new one with `bbq token create`")
            }
            Self::TokenExpired { name } => {
                format!("token {name} has expired during this call; retry with a new one")
            }
            Self::UnknownCertificate(names) => match names.first() {
                Some(name) => format!(
                    "no token matches the client certificate of {name}; create one with \
                     `bbq token create NAME --for {name} --grant ...`"
                ),
                None => "the client certificate has no SPIFFE ID or DNS name among its subject alternative \
                         names; use one that does, or send a bearer token. Behind Envoy, only `format: JSON` \
                         forwards a DNS name beside a URI"
                    .to_owned(),
            },
            Self::BadJwt(problem) => format!("invalid JWT: {problem}"),
            Self::UnknownJwtKey => {
                "invalid JWT: no key of the issuer has signed it; check its `kid`, and jwt.keys".to_owned()
            }
            Self::JwtKeysUnavailable => {
                "cannot fetch the key for this JWT (jwt.keys); retry, or check the server log".to_owned()
            }
            Self::NoToken => "no bearer token: set BBQ_TOKEN, or send `authorization: Bearer <token>`; \
                              create a token with `bbq token create`"
                .to_owned(),
            Self::BadToken => "the bearer token is unknown, expired or revoked; \
                               create a new one with `bbq token create`"
                .to_owned(),
        }
    }

    pub fn status(&self) -> Status {
        let error = self.reason().error(self.message());
        let error = match self {
            Self::ShareExceeded { limit, owner, usage } => error
                .with("key", limit.setting)
                .with("caller", owner)
                .with("held", usage.held)
                .with("limit", usage.limit),
            Self::MemoryLow(low) | Self::NoMemoryForMore { low, .. } => {
                error.with("used_bytes", low.used).with("limit", low.budget)
            }
            Self::OverQuota { limit, .. } => error.with("key", "quotas.tokens").with("limit", limit),
            Self::NoPermission { any_of, .. } => {
                error.with("permission", any_of.first().map_or("", |permission| permission.as_str()))
            }
            Self::BadTimeout { .. } => error.violation("grpc-timeout", self.message()),
            _ => error,
        };
        error.into()
    }

    /// A trailers-only response, for a call whose response has not started.
    #[must_use]
    pub fn response(&self) -> Response<Body> {
        self.status().into_http()
    }

    /// The trailers that end a response that has already started.
    ///
    /// # Panics
    /// Never: the message is percent-encoded, so it is a valid header value.
    #[must_use]
    pub fn trailers(&self) -> HeaderMap {
        let mut trailers = HeaderMap::new();
        self.status().add_header(&mut trailers).expect("a percent-encoded message is a valid header value");
        trailers
    }
}

pin_project! {
    /// The future of a layer that either rejects a call or forwards it.
    pub struct MaybeRejected<F> {
        // Boxed to keep the future small, because most calls are forwarded.
        rejection: Option<Box<Rejection>>,
        #[pin]
        future: Option<F>,
    }
}

impl<F> MaybeRejected<F> {
    pub fn rejected(rejection: Rejection) -> Self {
        Self { rejection: Some(Box::new(rejection)), future: None }
    }

    pub fn forwarded(future: F) -> Self {
        Self { rejection: None, future: Some(future) }
    }
}

impl<F, E> Future for MaybeRejected<F>
where
    F: Future<Output = Result<Response<Body>, E>>,
{
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        if let Some(rejection) = this.rejection {
            return Poll::Ready(Ok(rejection.response()));
        }
        this.future.as_pin_mut().map_or(Poll::Pending, |future| future.poll(context))
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;
    use tonic_types::StatusExt as _;

    use super::*;

    /// Clients branch on the reason and the retry delay, so both must be in the response.
    #[test]
    fn a_rejection_carries_its_details() {
        let owner = Owner::Token("shop".into());
        let rejection = Rejection::ShareExceeded {
            limit: SharedLimit::CALLS,
            owner,
            usage: ShareExhausted { held: 3, limit: 6 },
        };
        let response = rejection.response();
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(status.code(), Code::ResourceExhausted);
        for part in [
            "token shop has reached its share of calls in flight",
            "holds 3 of 6 (memory)",
            "wait for some to finish",
        ] {
            assert!(status.message().contains(part), "{}", status.message());
        }
        let details = status.get_error_details();
        let metadata = &details.error_info().unwrap().metadata;
        assert_eq!((metadata["caller"].as_str(), metadata["key"].as_str()), ("token shop", "memory"));
        assert_eq!(details.error_info().unwrap().reason, "TOO_MANY_CALLS");
        assert_eq!(details.error_info().unwrap().domain, "bbq.v1");
        assert_eq!(details.retry_info().unwrap().retry_delay, Some(Duration::from_millis(200)));
        assert_eq!(response.headers()["content-type"], "application/grpc");
    }

    #[test]
    fn trailers_carry_the_same_status_as_a_response() {
        let rejection = Rejection::BadTimeout { value: "\n€".to_owned() };
        let status = Status::from_header_map(&rejection.trailers()).unwrap();
        assert_eq!(status.code(), Code::InvalidArgument);
        assert_eq!(status.message(), rejection.message());
    }
}
