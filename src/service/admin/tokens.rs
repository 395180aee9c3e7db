//! The token RPCs of `AdminService`. Their handlers have already required the ADMIN permission.

use bbq_auth::identity::{Grant, QueuePattern};
use bbq_auth::tokens::{Holder, SubjectPattern, Token};
use bbq_types::{CertificatePattern, Millis, Permission, QueueName};
use tonic::Status;

use crate::service::caller::Caller;
use crate::service::status::InvalidField;
use crate::service::tokens::{NewToken, TokenKind};
use crate::service::validate::{PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX};
use crate::service::{Services, proto, validate};

/// The default of `RotateTokenRequest.overlap`: one hour.
const OVERLAP_DEFAULT: Millis = Millis(3_600_000);

impl Services {
    pub(super) async fn add_token(
        &self,
        caller: &Caller,
        request: proto::CreateTokenRequest,
    ) -> Result<proto::CreateTokenResponse, Status> {
        let proto::CreateTokenRequest { name, grants, time_to_live, certificate_name, sqs, jwt_subject } =
            request;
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
        let holder = parse_holder(&certificate_name, &jwt_subject)?;
        caller.audit.set_request(&[describe_grants(&grants)]);
        let kind = match (holder, sqs) {
            (None, None) => TokenKind::Bearer,
            (Some(holder), None) => TokenKind::For(holder),
            (None, Some(proto::SqsAccess { namespace })) => {
                check_sqs_access(&namespace, &grants)?;
                TokenKind::Sqs { namespace }
            }
            (Some(_), Some(_)) => {
                return Err(InvalidField::new(
                    "sqs",
                    "cannot be combined with certificate_name or jwt_subject",
                )
                .into());
            }
        };
        let created = self.tokens.create(&name, grants, time_to_live.map(Into::into), kind).await?;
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
        let created = self.tokens.rotate(&request.id, overlap.into()).await?;
        let token = &created.token;
        caller.audit.set_result(&format!("name {}, new {}", token.name, describe_for_audit(token)));
        let NewToken { token, secret, access_key_id } = created;
        Ok(proto::RotateTokenResponse { token: Some(token_to_proto(token)), secret, access_key_id })
    }

    pub(super) async fn remove_token(&self, caller: &Caller, id: &str) -> Result<(), Status> {
        if let Some(token) = self.tokens.authenticator().table.get(id) {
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
        let next_page_token = rest.next().map_or_default(|token| token.id);
        Ok(proto::ListTokensResponse { tokens, next_page_token })
    }
}

fn parse_holder(certificate_name: &str, jwt_subject: &str) -> Result<Option<Holder>, InvalidField> {
    Ok(match (certificate_name, jwt_subject) {
        ("", "") => None,
        (name, "") => {
            let pattern = name.parse::<CertificatePattern>();
            Some(Holder::Certificate(
                pattern.map_err(|error| InvalidField::new("certificate_name", error.to_string()))?,
            ))
        }
        ("", subject) => {
            let pattern = subject.parse::<SubjectPattern>();
            Some(Holder::Subject(
                pattern.map_err(|error| InvalidField::new("jwt_subject", error.to_string()))?,
            ))
        }
        _ => return Err(InvalidField::new("jwt_subject", "cannot be combined with certificate_name")),
    })
}

/// Rejects an access key with a grant that it could never use.
fn check_sqs_access(namespace: &str, grants: &[Grant]) -> Result<(), InvalidField> {
    let prefix = if namespace.is_empty() { String::new() } else { format!("{namespace}/") };
    if format!("{prefix}a").parse::<QueueName>().is_err() {
        return Err(InvalidField::new(
            "sqs.namespace",
            "must be at most 128 letters, digits, '.', '_' and '-'",
        ));
    }
    for (index, Grant { permission, queues }) in grants.iter().enumerate() {
        if *permission == Permission::Admin {
            let problem = "an SQS key cannot be an admin; MANAGE allows every SQS action";
            return Err(InvalidField::new(format!("grants[{index}].permission"), problem));
        }
        let queues = queues.to_string();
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

fn describe_for_audit(token: &Token) -> String {
    let holder = token.holder.as_ref().map(|holder| format!(" for {holder}"));
    let expiry = token.expires_at.map(|at| format!(" until {}", prost_types::Timestamp::from(at)));
    let sqs = token.access_key.as_ref().map(|key| format!(" for SQS in namespace {:?}", key.namespace));
    let [holder, expiry] = [holder.or(sqs), expiry].map(Option::unwrap_or_default);
    format!("token {}{holder}{expiry}: {}", token.id, describe_grants(&token.grants))
}

fn describe_grants(grants: &[Grant]) -> String {
    let describe = |grant: &Grant| {
        format!("{}:{}", grant.permission.as_str(), grant.queues).trim_end_matches(':').to_owned()
    };
    grants.iter().map(describe).collect::<Vec<_>>().join(" ")
}

fn parse_grant((index, grant): (usize, proto::Grant)) -> Result<Grant, InvalidField> {
    let field = |name| format!("grants[{index}].{name}");
    let permission = match proto::Permission::try_from(grant.permission) {
        Ok(proto::Permission::Publish) => Permission::Publish,
        Ok(proto::Permission::Consume) => Permission::Consume,
        Ok(proto::Permission::Read) => Permission::Read,
        Ok(proto::Permission::Manage) => Permission::Manage,
        Ok(proto::Permission::Admin) => Permission::Admin,
        Ok(proto::Permission::Unspecified) | Err(_) => {
            return Err(InvalidField::new(
                field("permission"),
                "must be PUBLISH, CONSUME, READ, MANAGE or ADMIN",
            ));
        }
    };
    if permission == Permission::Admin && !matches!(grant.queue_pattern.as_str(), "" | "*") {
        return Err(InvalidField::new(
            field("queue_pattern"),
            "ADMIN cannot be limited to queues; use MANAGE",
        ));
    }
    let queues = grant.queue_pattern.parse::<QueuePattern>();
    let queues = queues.map_err(|error| InvalidField::new(field("queue_pattern"), error.to_string()))?;
    Ok(Grant { permission, queues })
}

fn permission_to_proto(permission: Permission) -> i32 {
    match permission {
        Permission::Publish => proto::Permission::Publish,
        Permission::Consume => proto::Permission::Consume,
        Permission::Read => proto::Permission::Read,
        Permission::Manage => proto::Permission::Manage,
        Permission::Admin => proto::Permission::Admin,
    }
    .into()
}

/// The value of a response's field `permissions`.
pub(super) fn permissions_where(is_held: impl Fn(Permission) -> bool) -> Vec<i32> {
    Permission::ALL.into_iter().filter(|&permission| is_held(permission)).map(permission_to_proto).collect()
}

pub(super) fn grant_to_proto(grant: &Grant) -> proto::Grant {
    proto::Grant {
        permission: permission_to_proto(grant.permission),
        queue_pattern: grant.queues.to_string(),
    }
}

fn token_to_proto(token: Token) -> proto::Token {
    let grants = token.grants.iter().map(grant_to_proto).collect();
    let (certificate, subject) = Holder::into_fields(token.holder);
    proto::Token {
        id: token.id,
        name: token.name,
        grants,
        created_at: Some(token.created_at.into()),
        expires_at: token.expires_at.map(Into::into),
        certificate_name: certificate.map_or_default(Into::into),
        jwt_subject: subject.map_or_default(Into::into),
        last_used_at: token.last_used_at.map(Into::into),
        sqs: token.access_key.map(|key| proto::SqsAccess { namespace: key.namespace }),
    }
}
