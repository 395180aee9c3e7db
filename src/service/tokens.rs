//! The token RPCs of `AdminService`, and the store that they use.
//!
//! The handlers in `admin_service` have already required the ADMIN permission. The server implements
//! [`TokenStore`] on top of the middleware's token table, so the two layers do not depend on each other.

use std::sync::Arc;

use bbq_api::reason::Reason;
use bbq_types::{CertificatePattern, Duration, Permission, QueueName, WallTime};
use futures_util::future::BoxFuture;
use tonic::Status;

use super::caller::{Caller, Principal, TokenGrant};
use super::status::InvalidField;
use super::validate::{PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX};
use super::wire::timestamp;
use super::{Services, proto, validate};

/// A token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenRecord {
    /// The unique ID. It is not secret.
    pub id: String,
    pub name: String,
    pub grants: Vec<TokenGrant>,
    pub created_at: WallTime,
    /// `None` if the token never expires.
    pub expires_at: Option<WallTime>,
    /// The client certificates that the token applies to. Such a token has no secret.
    pub certificate: Option<CertificatePattern>,
    pub last_used_at: Option<WallTime>,
    /// The namespace of an access key for SQS; `None` for other tokens.
    pub sqs_namespace: Option<String>,
}

/// A newly created token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewToken {
    pub token: TokenRecord,
    /// The bearer secret or the secret access key; empty for client certificates.
    pub secret: String,
    /// Empty unless the token is an access key.
    pub access_key_id: String,
}

/// How the holder of a token proves it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenKind {
    Bearer,
    Certificate(CertificatePattern),
    /// An access key for the SQS endpoint.
    Sqs {
        namespace: String,
    },
}

/// The reason a token operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("there is no token {0}; ListTokens (`bbq token list`) lists the IDs")]
    NotFound(String),
    #[error("token {0} is the last admin token; create another before you revoke it")]
    LastAdmin(String),
    #[error("grant {index}: {problem}")]
    Pattern {
        /// The index of the grant, from 0.
        index: usize,
        problem: String,
    },
    #[error("{field}: {problem}")]
    Invalid {
        /// The protobuf field name.
        field: &'static str,
        problem: String,
    },
    /// The token limit has been reached.
    #[error("{0}")]
    TooMany(String),
    #[error("the token change may not have been stored: {0}")]
    Store(String),
}

/// The result of a token change.
pub type TokenReply<'a, T> = BoxFuture<'a, Result<T, TokenError>>;

/// Persistent token storage. A change returns once it is committed and in effect.
pub trait TokenStore: Send + Sync {
    /// Creates a token. A `time_to_live` of `None` selects the longest allowed lifetime.
    ///
    /// # Errors
    /// If an argument is invalid, the token limit is reached, or the token cannot be stored.
    fn create<'a>(
        &'a self,
        name: &'a str,
        grants: &'a [TokenGrant],
        time_to_live: Option<Duration>,
        kind: TokenKind,
    ) -> TokenReply<'a, NewToken>;
    /// Creates a replacement for token `id`, which then expires after `overlap`.
    ///
    /// # Errors
    /// If the token does not exist, has no secret or was already rotated, or the change cannot be stored.
    fn rotate<'a>(&'a self, id: &'a str, overlap: Duration) -> TokenReply<'a, NewToken>;
    /// Authenticates a secret or JWT. Returns `None` if it is unknown, expired or revoked.
    fn authenticate<'a>(&'a self, secret: &'a str) -> BoxFuture<'a, Option<Arc<dyn Principal>>>;
    /// Returns all tokens, ordered by ID.
    fn list(&self) -> Vec<TokenRecord>;
    /// Revokes a token.
    ///
    /// # Errors
    /// If the token does not exist or is the last admin token, or the change cannot be stored.
    fn revoke<'a>(&'a self, id: &'a str) -> TokenReply<'a, ()>;
}

impl From<TokenError> for Status {
    fn from(error: TokenError) -> Self {
        let message = error.to_string();
        match error {
            TokenError::NotFound(id) => Reason::TokenNotFound.error(message).with("token", id).into(),
            TokenError::LastAdmin(id) => Reason::LastAdminToken.error(message).with("token", id).into(),
            TokenError::Pattern { index, problem } => {
                InvalidField::new(format!("grants[{index}].queue_pattern"), problem).into()
            }
            TokenError::Invalid { field, problem } => InvalidField::new(field, problem).into(),
            TokenError::TooMany(_) => Reason::TooManyTokens.status(message),
            TokenError::Store(_) => Reason::TokenNotStored.status(message),
        }
    }
}

/// The default of `RotateTokenRequest.overlap`: one hour.
const OVERLAP_DEFAULT: Duration = Duration(3_600_000);

impl Services {
    pub(super) async fn add_token(
        &self,
        caller: &Caller,
        request: proto::CreateTokenRequest,
    ) -> Result<proto::CreateTokenResponse, Status> {
        let proto::CreateTokenRequest { name, grants, time_to_live, certificate_name, sqs } = request;
        if name.is_empty() || name.len() > 128 {
            return Err(
                InvalidField::new("name", format!("must be 1 to 128 bytes, got {}", name.len())).into()
            );
        }
        if name.starts_with("jwt:") {
            return Err(InvalidField::new("name", "the prefix jwt: is reserved for JWTs").into());
        }
        if grants.is_empty() || grants.len() > 100 {
            return Err(InvalidField::new(
                "grants",
                format!("must have 1 to 100 items, got {}", grants.len()),
            )
            .into());
        }
        let grants = grants.into_iter().enumerate().map(parse_grant).collect::<Result<Vec<_>, _>>()?;
        let time_to_live =
            time_to_live.map(|time_to_live| validate::duration("time_to_live", time_to_live)).transpose()?;
        let pattern = (!certificate_name.is_empty()).then(|| certificate_name.parse::<CertificatePattern>());
        let pattern =
            pattern.transpose().map_err(|error| InvalidField::new("certificate_name", error.to_string()))?;
        caller.audit.set_request(&[describe_grants(&grants)]);
        let kind = match (pattern, sqs) {
            (None, None) => TokenKind::Bearer,
            (Some(pattern), None) => TokenKind::Certificate(pattern),
            (None, Some(proto::SqsAccess { namespace })) => {
                check_sqs_access(&namespace, &grants)?;
                TokenKind::Sqs { namespace }
            }
            (Some(_), Some(_)) => {
                return Err(InvalidField::new("sqs", "cannot be combined with certificate_name").into());
            }
        };
        let created = self.tokens.create(&name, &grants, time_to_live, kind).await?;
        // The result repeats the grants.
        caller.audit.set_request(&[]);
        caller.audit.set_result(&format!("new {}", describe_for_audit(&created.token)));
        let NewToken { token, secret, access_key_id } = created;
        Ok(proto::CreateTokenResponse { token: Some(token_to_proto(token)), secret, access_key_id })
    }

    pub(super) async fn replace_token(
        &self,
        caller: &Caller,
        request: proto::RotateTokenRequest,
    ) -> Result<proto::RotateTokenResponse, Status> {
        let overlap =
            request.overlap.map_or(Ok(OVERLAP_DEFAULT), |overlap| validate::duration("overlap", overlap))?;
        caller.audit.set_request(&[format!("overlap {overlap}")]);
        let created = self.tokens.rotate(&request.id, overlap).await?;
        let token = &created.token;
        caller.audit.set_result(&format!("name {}, new {}", token.name, describe_for_audit(token)));
        let NewToken { token, secret, access_key_id } = created;
        Ok(proto::RotateTokenResponse { token: Some(token_to_proto(token)), secret, access_key_id })
    }

    pub(super) async fn remove_token(&self, caller: &Caller, id: &str) -> Result<(), Status> {
        if let Some(token) = self.tokens.list().into_iter().find(|token| token.id == id) {
            caller.audit.set_request(&[format!("name {}", token.name), describe_for_audit(&token)]);
        }
        Ok(self.tokens.revoke(id).await?)
    }

    /// Returns the page of tokens that `request` asks for.
    pub(super) fn token_page(
        &self,
        request: &proto::ListTokensRequest,
    ) -> Result<proto::ListTokensResponse, Status> {
        let page_size = validate::bounded("page_size", request.page_size, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX)?;
        let mut rest = self.tokens.list().into_iter().filter(|token| token.id >= request.page_token);
        let page_size = usize::try_from(page_size).unwrap_or(1);
        let tokens = rest.by_ref().take(page_size).map(token_to_proto).collect();
        let next_page_token = rest.next().map(|token| token.id).unwrap_or_default();
        Ok(proto::ListTokensResponse { tokens, next_page_token })
    }
}

/// Rejects an access key with a grant that it could never use.
fn check_sqs_access(namespace: &str, grants: &[TokenGrant]) -> Result<(), InvalidField> {
    let prefix = if namespace.is_empty() { String::new() } else { format!("{namespace}/") };
    if format!("{prefix}a").parse::<QueueName>().is_err() {
        return Err(InvalidField::new(
            "sqs.namespace",
            "must be at most 128 letters, digits, '.', '_' and '-'",
        ));
    }
    for (index, TokenGrant { permission, queues }) in grants.iter().enumerate() {
        if *permission == Permission::Admin {
            let problem = "an SQS key cannot be an admin; MANAGE allows every SQS action";
            return Err(InvalidField::new(format!("grants[{index}].permission"), problem));
        }
        let covers_namespace =
            queues.is_empty() || queues.strip_suffix('*').is_some_and(|start| prefix.starts_with(start));
        if !covers_namespace && queues.strip_prefix(&prefix).is_none_or(|name| name.contains('/')) {
            let name = queues.rsplit('/').next().unwrap_or_default();
            let problem = format!(
                "matches no queue in the key's namespace; write `{prefix}{name}`, or choose another \
                 namespace (`--namespace`)"
            );
            return Err(InvalidField::new(format!("grants[{index}].queue_pattern"), problem));
        }
    }
    Ok(())
}

fn describe_for_audit(token: &TokenRecord) -> String {
    let certificate = token.certificate.clone().map(|pattern| format!(" for {}", String::from(pattern)));
    let expiry = token.expires_at.map(|at| format!(" until {}", timestamp(at)));
    let sqs = token.sqs_namespace.as_ref().map(|namespace| format!(" for SQS in namespace {namespace:?}"));
    let [holder, expiry] = [certificate.or(sqs), expiry].map(Option::unwrap_or_default);
    format!("token {}{holder}{expiry}: {}", token.id, describe_grants(&token.grants))
}

fn describe_grants(grants: &[TokenGrant]) -> String {
    let describe = |grant: &TokenGrant| {
        format!("{}:{}", grant.permission.as_str(), grant.queues).trim_end_matches(':').to_owned()
    };
    grants.iter().map(describe).collect::<Vec<_>>().join(" ")
}

fn parse_grant((index, grant): (usize, proto::Grant)) -> Result<TokenGrant, InvalidField> {
    let field = |name| format!("grants[{index}].{name}");
    let permission = match proto::Permission::try_from(grant.permission) {
        Ok(proto::Permission::Publish) => Permission::Publish,
        Ok(proto::Permission::Consume) => Permission::Consume,
        Ok(proto::Permission::Manage) => Permission::Manage,
        Ok(proto::Permission::Admin) => Permission::Admin,
        Ok(proto::Permission::Unspecified) | Err(_) => {
            return Err(InvalidField::new(field("permission"), "must be PUBLISH, CONSUME, MANAGE or ADMIN"));
        }
    };
    if permission == Permission::Admin && !matches!(grant.queue_pattern.as_str(), "" | "*") {
        return Err(InvalidField::new(
            field("queue_pattern"),
            "ADMIN cannot be limited to queues; use MANAGE",
        ));
    }
    Ok(TokenGrant { permission, queues: grant.queue_pattern })
}

pub(super) fn grant_to_proto(grant: TokenGrant) -> proto::Grant {
    let permission = match grant.permission {
        Permission::Publish => proto::Permission::Publish,
        Permission::Consume => proto::Permission::Consume,
        Permission::Manage => proto::Permission::Manage,
        Permission::Admin => proto::Permission::Admin,
    };
    proto::Grant { permission: permission.into(), queue_pattern: grant.queues }
}

fn token_to_proto(record: TokenRecord) -> proto::Token {
    let grants = record.grants.into_iter().map(grant_to_proto).collect();
    proto::Token {
        id: record.id,
        name: record.name,
        grants,
        created_at: Some(timestamp(record.created_at)),
        expires_at: record.expires_at.map(timestamp),
        certificate_name: record.certificate.map(Into::into).unwrap_or_default(),
        last_used_at: record.last_used_at.map(timestamp),
        sqs: record.sqs_namespace.map(|namespace| proto::SqsAccess { namespace }),
    }
}
