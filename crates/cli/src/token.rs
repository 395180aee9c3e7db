//! `bbq token create|list|rotate|revoke`.
//!
//! A new secret is printed alone on standard output, so that a script can capture it. The server cannot show
//! it again.

use std::time::Duration;

use anyhow::Result;
use bbq_client::proto;
use bbq_os::files;
use bbq_types::notation::duration;
use clap::{Args, Subcommand};
use futures_util::future::LocalBoxFuture;
use serde_json::{Map, Value, json};

use crate::argument::{grant, to_proto_duration};
use crate::connection::with_client;
use crate::global_args::GlobalArgs;
use crate::output::{Column, Output, print_stderr};
use crate::record::{self, format_timestamp, json_object};

/// Marks the value of `--for` as the subject of JWTs.
const SUBJECT_PREFIX: &str = "jwt:";

#[derive(Debug, Subcommand)]
pub enum TokenCall {
    /// Create a token; its secret is shown only now
    Create(CreateTokenArgs),
    /// List tokens, without their secrets
    List,
    /// Replace a token with a new one; both are valid during the overlap
    Rotate {
        /// The token's id, as shown by `list`
        id: String,
        /// How long the old token stays valid
        #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "1h")]
        overlap: Duration,
    },
    /// Revoke a token immediately
    Revoke {
        /// The token's id, as shown by `list`
        id: String,
    },
}

#[derive(Debug, Args)]
pub struct CreateTokenArgs {
    /// The name of the token
    name: String,
    /// A permission: admin, or publish, consume, read or manage, optionally limited to queues by `:NAME` or
    /// `:PREFIX*`; may be repeated
    #[arg(long = "grant", value_name = "GRANT", value_parser = grant, required_unless_present = "sqs")]
    grants: Vec<proto::Grant>,
    /// Instead of a secret, accept client certificates with this SPIFFE ID or DNS name, such as
    /// 'spiffe://prod/ns/mail/*' or '*.example.com', or JWTs with this subject, such as
    /// 'jwt:system:serviceaccount:mail:*'
    #[arg(long = "for", value_name = "PATTERN",
        value_parser = clap::builder::NonEmptyStringValueParser::new())]
    holder: Option<String>,
    /// Create an access key for the SQS endpoint; without --grant, it manages the queues of its namespace
    #[arg(long, conflicts_with = "holder")]
    sqs: bool,
    /// The namespace of the SQS key's queues [default: the default namespace]
    #[arg(long, value_name = "NAME", requires = "sqs")]
    namespace: Option<String>,
    /// How long the token is valid [default: forever, or the server's maximum]
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    ttl: Option<Duration>,
}

impl TokenCall {
    /// Runs the command.
    pub fn run(self, global: &GlobalArgs) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(self.call(global))
    }

    async fn call(self, global: &GlobalArgs) -> Result<()> {
        let mut output = Output::new(global);
        with_client(global, async |client| match self {
            Self::Create(CreateTokenArgs { name, mut grants, ttl, holder: None, sqs, namespace }) => {
                if grants.is_empty() {
                    let queue_pattern = namespace.as_ref().map_or_default(|name| format!("{name}/*"));
                    grants.push(proto::Grant { permission: proto::Permission::Manage.into(), queue_pattern });
                }
                let request = proto::CreateTokenRequest {
                    name,
                    grants,
                    time_to_live: ttl.map(to_proto_duration),
                    sqs: sqs.then(|| proto::SqsAccess { namespace: namespace.unwrap_or_default() }),
                    ..Default::default()
                };
                let created = client.create_token_from(request).await?;
                print_secret(
                    &mut output,
                    &created.token.unwrap_or_default(),
                    &created.access_key_id,
                    &created.secret,
                )
            }
            Self::Create(CreateTokenArgs { name, grants, ttl, holder: Some(pattern), .. }) => {
                let time_to_live = ttl.map(to_proto_duration);
                let mut request =
                    proto::CreateTokenRequest { name, grants, time_to_live, ..Default::default() };
                let callers = match pattern.strip_prefix(SUBJECT_PREFIX) {
                    Some("") => anyhow::bail!("--for {SUBJECT_PREFIX} needs a subject after the colon"),
                    Some(subject) => {
                        subject.clone_into(&mut request.jwt_subject);
                        "JWTs"
                    }
                    None => {
                        request.certificate_name.clone_from(&pattern);
                        "client certificates"
                    }
                };
                let token = client.create_token_from(request).await?.token.unwrap_or_default();
                let text = format!("token {} accepts {callers} that match {pattern}", token.id);
                output.print_result(text, &token_json(&token).into())
            }
            Self::Rotate { id, overlap } => {
                let request =
                    proto::RotateTokenRequest { id: id.clone(), overlap: Some(to_proto_duration(overlap)) };
                let rotated = client.rotate_token_from(request).await?;
                print_stderr(format_args!("token {id} expires within {}", record::format_duration(overlap)));
                print_secret(
                    &mut output,
                    &rotated.token.unwrap_or_default(),
                    &rotated.access_key_id,
                    &rotated.secret,
                )
            }
            Self::List => {
                let tokens = client.all_tokens().await?;
                let rows = tokens
                    .iter()
                    .map(|token| (table_cells(token), token_json(token).into()))
                    .collect::<Vec<_>>();
                output.print_table(
                    ["ID", "NAME", "GRANTS", "CREATED", "EXPIRES", "LAST USED", "FOR"].map(Column::Text),
                    &rows,
                    "no tokens",
                )
            }
            Self::Revoke { id } => {
                let schedules = client.revoke_token(&id).await?;
                if !schedules.is_empty() {
                    print_stderr(format_args!(
                        "these schedules of the token keep publishing: {}; `bbq schedule delete` ends one",
                        schedules.join(", ")
                    ));
                }
                output.print_result(
                    format_args!("token {id} was revoked"),
                    &json!({"revoked": id, "schedules": schedules}),
                )
            }
        })
        .await
    }
}

/// Prints a bearer secret alone, and an access key as the two variables that AWS clients read.
fn print_secret(output: &mut Output, token: &proto::Token, access_key_id: &str, secret: &str) -> Result<()> {
    let mut json = token_json(token);
    let text = if token.sqs.is_some() {
        json.insert("access_key_id".to_owned(), access_key_id.into());
        json.insert("secret_access_key".to_owned(), secret.into());
        format!("AWS_ACCESS_KEY_ID={access_key_id}\nAWS_SECRET_ACCESS_KEY={secret}")
    } else {
        json.insert("secret".to_owned(), secret.into());
        secret.to_owned()
    };
    let expiry =
        format_timestamp(token.expires_at).map_or_default(|expiry| format!(", valid until {expiry}"));
    print_stderr(format_args!("token {}{expiry}; save this secret, it is shown only once:", token.id));
    files::restrict_new_stdout();
    output.print_result(text, &json.into())
}

fn token_json(token: &proto::Token) -> Map<String, Value> {
    let grants = token.grants.iter().map(record::format_grant).collect::<Vec<_>>();
    json_object([
        ("id", token.id.clone().into()),
        ("name", token.name.clone().into()),
        ("grants", grants.into()),
        ("created_at", format_timestamp(token.created_at).into()),
        ("expires_at", format_timestamp(token.expires_at).into()),
        ("last_used_at", format_timestamp(token.last_used_at).into()),
        ("for", Some(holder(token)).filter(|name| !name.is_empty()).into()),
    ])
}

fn table_cells(token: &proto::Token) -> [String; 7] {
    [
        token.id.clone(),
        token.name.clone(),
        token.grants.iter().map(record::format_grant).collect::<Vec<_>>().join(" "),
        format_timestamp(token.created_at).unwrap_or_default(),
        format_timestamp(token.expires_at).unwrap_or_else(|| "never".to_owned()),
        format_timestamp(token.last_used_at).unwrap_or_else(|| "never".to_owned()),
        holder(token),
    ]
}

/// Who can use a token that has no bearer secret; empty for one that has.
fn holder(token: &proto::Token) -> String {
    match &token.sqs {
        Some(sqs) if sqs.namespace.is_empty() => "SQS".to_owned(),
        Some(sqs) => format!("SQS in {}", sqs.namespace),
        None if token.jwt_subject.is_empty() => token.certificate_name.clone(),
        None => format!("{SUBJECT_PREFIX}{}", token.jwt_subject),
    }
}
