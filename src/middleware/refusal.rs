//! Refusals: how a layer answers a call that it does not pass on.
//!
//! This is the only place in the middleware that makes a [`tonic::Status`]. A refusal carries `google.rpc` details, says
//! which bound was met, and names the way out. It never says whether a token exists.

use std::collections::HashMap;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bbq_types::{CertificateNames, Owner, Permission};
use http::{HeaderMap, Response};
use pin_project_lite::pin_project;
use tonic::body::Body;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::limits::ShareExhausted;

/// The domain of every reason.
pub const DOMAIN: &str = "bbq.v1";

/// Soon enough to be worth it, late enough for some calls to have ended.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Why a call is not served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// `grpc-timeout` is not a timeout.
    BadTimeout {
        /// The header's value, cut to 32 characters.
        value: String,
    },
    /// The caller's deadline has passed.
    DeadlineExceeded {
        /// The time that `grpc-timeout` allowed.
        timeout: Duration,
    },
    /// The caller has its share of what all callers use.
    NoShare {
        of: SharedLimit,
        owner: Owner,
        /// How much it has, and all may have together.
        room: ShareExhausted,
    },
    /// A call without a token has ended for a newer one.
    Displaced {
        /// Whom it counted for.
        owner: Owner,
    },
    /// Nothing has come of a request for too long.
    UploadStalled {
        /// How long that is.
        idle: Duration,
    },
    /// The token allows this on no queue.
    NoPermission {
        /// The token's name.
        name: String,
        /// Permissions of which one would do.
        any_of: &'static [Permission],
    },
    /// The caller has as many calls or streams open as its quota allows.
    OverQuota {
        /// The token's name.
        name: String,
        /// `calls` or `streams`.
        things: &'static str,
        limit: u64,
    },
    /// The token of a call that was open was revoked.
    TokenRevoked {
        /// The token's name.
        name: String,
    },
    /// The token of a call that was open has expired. The caller may have a newer one by now.
    TokenExpired {
        /// The token's name.
        name: String,
    },
    /// No token is for this client certificate.
    UnknownCertificate(CertificateNames),
    /// A JWT does not count, and why.
    BadJwt(String),
    /// A JWT names a key that the server does not have.
    UnknownKey,
    /// The same, and the issuer's keys can't be fetched now.
    NoKeys,
    /// The call carries no bearer token.
    NoToken,
    /// The token is malformed, unknown, expired or revoked. Which of these is the operator's business.
    BadToken,
}

/// Something that all callers use and of which each may have a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedLimit {
    /// The reason of a refusal.
    pub reason: &'static str,
    /// The limited resource, in the plural, such as "connections".
    pub things: &'static str,
    /// The setting that bounds it.
    pub setting: &'static str,
    /// Tells the caller how to avoid the refusal.
    pub advice: &'static str,
}

impl SharedLimit {
    /// Calls with a token, streams among them.
    pub const CALLS: Self = Self {
        reason: "TOO_MANY_CALLS",
        things: "calls under way",
        setting: "limits.calls",
        advice: "let some end, or raise it",
    };
    /// Connections of a transport, bounded by this setting.
    #[must_use]
    pub const fn connections(setting: &'static str) -> Self {
        Self {
            reason: "TOO_MANY_CONNECTIONS",
            things: "connections",
            setting,
            advice: "close some, or make more calls on each",
        }
    }
    /// Bytes of requests.
    pub const UPLOADS: Self = Self {
        reason: "TOO_MANY_UPLOADS",
        things: "bytes of requests under way",
        setting: "limits.upload_bytes",
        advice: "send less at the same time, or raise it",
    };
    /// Calls whose JWT is not checked yet.
    pub const NEW_JWTS: Self = Self {
        things: "calls with a new JWT",
        setting: "a fixed limit",
        advice: "use each JWT for many calls",
        ..Self::CALLS
    };
    /// Calls without a token.
    pub const OPEN_CALLS: Self =
        Self { things: "calls without a token", setting: "limits.unauthenticated_calls", ..Self::CALLS };
}

impl Refusal {
    fn code(&self) -> Code {
        match self {
            Self::BadTimeout { .. } => Code::InvalidArgument,
            Self::DeadlineExceeded { .. } => Code::DeadlineExceeded,
            Self::NoShare { .. } | Self::Displaced { .. } | Self::OverQuota { .. } => Code::ResourceExhausted,
            Self::TokenExpired { .. } | Self::NoKeys => Code::Unavailable,
            Self::UploadStalled { .. } => Code::Aborted,
            Self::NoPermission { .. } => Code::PermissionDenied,
            Self::TokenRevoked { .. }
            | Self::UnknownCertificate(_)
            | Self::BadJwt(_)
            | Self::UnknownKey
            | Self::NoToken
            | Self::BadToken => Code::Unauthenticated,
        }
    }

    fn reason(&self) -> &'static str {
        match self {
            Self::BadTimeout { .. } => "BAD_TIMEOUT",
            Self::DeadlineExceeded { .. } => "DEADLINE_EXCEEDED",
            Self::NoShare { of, .. } => of.reason,
            Self::Displaced { .. } | Self::OverQuota { .. } => "TOO_MANY_CALLS",
            Self::UploadStalled { .. } => "UPLOAD_STALLED",
            Self::NoPermission { .. } => "PERMISSION_MISSING",
            Self::NoToken | Self::UnknownCertificate(_) => "NO_TOKEN",
            Self::BadToken | Self::TokenRevoked { .. } | Self::BadJwt(_) | Self::UnknownKey => "BAD_TOKEN",
            Self::TokenExpired { .. } => "TOKEN_EXPIRED",
            Self::NoKeys => "JWT_KEYS_UNAVAILABLE",
        }
    }

    fn message(&self) -> String {
        match self {
            Self::BadTimeout { value } => {
                format!("grpc-timeout {value:?} is not 1 to 8 digits and one of H, M, S, m, u, n")
            }
            Self::DeadlineExceeded { timeout } => format!("the call's deadline of {timeout:?} has passed"),
            Self::NoShare {
                of: SharedLimit { things, setting, advice, .. },
                owner,
                room: ShareExhausted { held, limit },
            } => {
                format!(
                    "{owner} has as many {things} as it may, {held}: all callers together may have {limit} ({setting}), and \
                     some are left for others; {advice}"
                )
            }
            Self::Displaced { owner } => format!(
                "too many calls without a token from {owner}: the oldest ends for a new one (limits.unauthenticated_calls); \
                 end calls that are not needed, or raise it"
            ),
            Self::UploadStalled { idle } => {
                format!("nothing came of the request for {idle:?} (limits.upload_idle_ms); send it again")
            }
            Self::NoPermission { name, any_of } => {
                let any =
                    any_of.iter().map(|permission| permission.as_str()).collect::<Vec<_>>().join(" or ");
                format!("token {name} lacks the permission {any} on any queue; ask for a token that has it")
            }
            Self::OverQuota { name, things, limit } => {
                format!("token {name} has its quota of {limit} open {things} (quotas.tokens); let some end, or raise it")
            }
            Self::TokenRevoked { name } => {
                format!("token {name} was revoked while this call was open; `bbq token create` makes a new one")
            }
            Self::TokenExpired { name } => {
                format!("token {name} has expired while this call was open; call again with a newer one")
            }
            Self::UnknownCertificate(names) => match names.first() {
                Some(name) => format!(
                    "no token is for the client certificate of {name}; `bbq token create NAME --for {name} --grant ...` makes one"
                ),
                None => "the client certificate has no SPIFFE ID and no DNS name among its subject alternative names; \
                         use one that has, or send a bearer token"
                    .to_owned(),
            },
            Self::BadJwt(why) => format!("the JWT is refused: {why}"),
            Self::UnknownKey => "the JWT is refused: the issuer has no key with its `kid` (jwt.keys)".to_owned(),
            Self::NoKeys => "the server can't get the key of this JWT now (jwt.keys), and its log says why; try again".to_owned(),
            Self::NoToken => "no bearer token: send `authorization: Bearer <token>`; \
                              `bbq token create` makes one"
                .to_owned(),
            Self::BadToken => "the bearer token is unknown, expired or revoked; \
                               `bbq token create` makes a new one"
                .to_owned(),
        }
    }

    fn metadata(&self) -> HashMap<String, String> {
        let fields = match self {
            Self::NoShare { of, owner, room } => vec![
                ("key", of.setting.to_owned()),
                ("caller", owner.to_string()),
                ("held", room.held.to_string()),
                ("limit", room.limit.to_string()),
            ],
            Self::OverQuota { limit, .. } => {
                vec![("key", "quotas.tokens".to_owned()), ("limit", limit.to_string())]
            }
            Self::NoPermission { any_of, .. } => {
                let first = any_of.first().map_or("", |permission| permission.as_str());
                vec![("permission", first.to_owned())]
            }
            Self::BadTimeout { .. }
            | Self::DeadlineExceeded { .. }
            | Self::Displaced { .. }
            | Self::UploadStalled { .. }
            | Self::TokenRevoked { .. }
            | Self::TokenExpired { .. }
            | Self::UnknownCertificate(_)
            | Self::BadJwt(_)
            | Self::UnknownKey
            | Self::NoKeys
            | Self::NoToken
            | Self::BadToken => Vec::new(),
        };
        fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }

    fn details(&self) -> ErrorDetails {
        let mut details = ErrorDetails::with_error_info(self.reason(), DOMAIN, self.metadata());
        match self {
            Self::NoShare { .. }
            | Self::Displaced { .. }
            | Self::OverQuota { .. }
            | Self::TokenExpired { .. }
            | Self::NoKeys => {
                details.set_retry_info(Some(RETRY_DELAY));
            }
            Self::BadTimeout { .. } => {
                details.add_bad_request_violation("grpc-timeout", self.message());
            }
            Self::DeadlineExceeded { .. }
            | Self::UploadStalled { .. }
            | Self::NoPermission { .. }
            | Self::TokenRevoked { .. }
            | Self::UnknownCertificate(_)
            | Self::BadJwt(_)
            | Self::UnknownKey
            | Self::NoToken
            | Self::BadToken => {}
        }
        details
    }

    pub(super) fn status(&self) -> Status {
        Status::with_error_details(self.code(), self.message(), self.details())
    }

    /// The answer to a call whose response has not begun.
    #[must_use]
    pub fn response(&self) -> Response<Body> {
        self.status().into_http()
    }

    /// The end of a response that has begun.
    ///
    /// # Panics
    /// Never: what a refusal says fits into headers.
    #[must_use]
    pub fn trailers(&self) -> HeaderMap {
        let mut trailers = HeaderMap::new();
        self.status()
            .add_header(&mut trailers)
            .expect("a refusal's text is percent-encoded, so it is a header");
        trailers
    }
}

pin_project! {
    /// The future of a layer that either refuses or passes the call on.
    pub struct Refusable<F> {
        // Boxed, because most calls are passed on, and this is moved with each.
        refusal: Option<Box<Refusal>>,
        #[pin]
        future: Option<F>,
    }
}

impl<F> Refusable<F> {
    /// Answered here.
    pub fn refused(refusal: Refusal) -> Self {
        Self { refusal: Some(Box::new(refusal)), future: None }
    }

    /// Answered by `future`, further in.
    pub fn passed(future: F) -> Self {
        Self { refusal: None, future: Some(future) }
    }
}

impl<F, E> Future for Refusable<F>
where
    F: Future<Output = Result<Response<Body>, E>>,
{
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        if let Some(refusal) = this.refusal {
            return Poll::Ready(Ok(refusal.response()));
        }
        this.future.as_pin_mut().map_or(Poll::Pending, |future| future.poll(context))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients branch on the reason, so it must reach them, and so must the time to wait.
    #[test]
    fn a_refusal_carries_its_details() {
        let owner = Owner::Token("shop".into());
        let refusal =
            Refusal::NoShare { of: SharedLimit::CALLS, owner, room: ShareExhausted { held: 3, limit: 6 } };
        let response = refusal.response();
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(status.code(), Code::ResourceExhausted);
        for part in [
            "token shop has as many calls under way as it may, 3",
            "may have 6 (limits.calls)",
            "let some end",
        ] {
            assert!(status.message().contains(part), "{}", status.message());
        }
        let details = status.get_error_details();
        let metadata = &details.error_info().unwrap().metadata;
        assert_eq!((metadata["caller"].as_str(), metadata["key"].as_str()), ("token shop", "limits.calls"));
        assert_eq!(details.error_info().unwrap().reason, "TOO_MANY_CALLS");
        assert_eq!(details.error_info().unwrap().domain, "bbq.v1");
        assert_eq!(details.retry_info().unwrap().retry_delay, Some(RETRY_DELAY));
        assert_eq!(response.headers()["content-type"], "application/grpc");
    }

    #[test]
    fn trailers_say_the_same_as_a_response() {
        let refusal = Refusal::BadTimeout { value: "\n€".to_owned() };
        let status = Status::from_header_map(&refusal.trailers()).unwrap();
        assert_eq!(status.code(), Code::InvalidArgument);
        assert_eq!(status.message(), refusal.message());
    }
}
