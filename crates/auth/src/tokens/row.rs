//! A token's row in the replicated state. The key is the token's ID, and the value is compact JSON:
//!
//! ```json
//! {"name":"..","sha256":"..","created_at_ms":0,"expires_at_ms":null,
//!  "grants":[{"permission":"publish","queues":"orders*"}]}
//! ```
//!
//! A token may also have the fields `last_used_at_ms` and `replaced_by`. A token for client certificates has
//! `certificate` instead of `sha256`, and one for JWTs has `subject`, from version 23 on.
//! One with an access key has `access_key`, with `namespace` and `salt`, and
//! its `sha256` is that of the access key ID. The store's checksums cover the row, so it has none of its own.
//!
//! An unknown field makes a row invalid, because it might restrict the token. A new field is therefore omitted
//! while it is unset, and setting it needs a new [`ClusterVersion`](bbq_types::ClusterVersion).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bbq_types::{CertificatePattern, RowChange, RowKey};
use serde::{Deserialize, Serialize};

use super::access_key::AccessKey;
use super::entry::{SecretHash, Token, is_id};
use super::holder::{Holder, SubjectPattern};
use crate::identity::Grant;

/// The end of the year 9999, the largest `google.protobuf.Timestamp`.
const TIMESTAMP_MS_MAX: u64 = 253_402_300_799_999;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenRow {
    name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sha256: Option<String>,
    created_at_ms: u64,
    expires_at_ms: Option<u64>,
    grants: Vec<Grant>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    certificate: Option<CertificatePattern>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_used_at_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replaced_by: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    access_key: Option<AccessKey>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    subject: Option<SubjectPattern>,
}

/// The change that writes the row of `token`.
pub(super) fn put(token: &Token, hash: Option<&SecretHash>) -> RowChange {
    let Token { id, name, grants, created_at, expires_at, holder, last_used_at, replaced_by, access_key } =
        token.clone();
    let (certificate, subject) = Holder::into_fields(holder);
    let row = TokenRow {
        name,
        sha256: hash.map(SecretHash::to_hexadecimal),
        created_at_ms: to_unix_ms(created_at),
        expires_at_ms: expires_at.map(to_unix_ms),
        grants,
        certificate,
        last_used_at_ms: last_used_at.map(to_unix_ms),
        replaced_by,
        access_key,
        subject,
    };
    let row = serde_json::to_vec(&row).expect("strings and numbers can be serialized");
    RowChange { key: RowKey::token(id), value: Some(row.into()) }
}

/// The change that deletes the row of token `id`.
pub(super) fn delete(id: &str) -> RowChange {
    RowChange { key: RowKey::token(id), value: None }
}

/// Returns `None` if the row is malformed.
pub(super) fn decode(id: &str, row: &[u8]) -> Option<(Token, Option<SecretHash>)> {
    let row: TokenRow = serde_json::from_slice(row).ok()?;
    let (hash, holder) = match (&row.sha256, row.certificate, row.subject) {
        (Some(hash), None, None) => (Some(SecretHash::from_hexadecimal(hash)?), None),
        (None, Some(pattern), None) => (None, Some(Holder::Certificate(pattern))),
        (None, None, Some(pattern)) => (None, Some(Holder::Subject(pattern))),
        _ => return None,
    };
    let parse_optional_time = |at: Option<u64>| at.map_or(Some(None), |at| from_unix_ms(at).map(Some));
    let token = Token {
        id: id.to_owned(),
        name: row.name,
        grants: row.grants,
        created_at: from_unix_ms(row.created_at_ms)?,
        expires_at: parse_optional_time(row.expires_at_ms)?,
        holder,
        last_used_at: parse_optional_time(row.last_used_at_ms)?,
        replaced_by: row.replaced_by,
        access_key: row.access_key,
    };
    is_id(id).then_some((token, hash))
}

fn to_unix_ms(at: SystemTime) -> u64 {
    let since_epoch = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).map_or(TIMESTAMP_MS_MAX, |ms| ms.min(TIMESTAMP_MS_MAX))
}

fn from_unix_ms(milliseconds: u64) -> Option<SystemTime> {
    (milliseconds <= TIMESTAMP_MS_MAX).then(|| UNIX_EPOCH + Duration::from_millis(milliseconds))
}

/// Truncates a time to the row's precision.
pub(super) fn truncate_to_milliseconds(at: SystemTime) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(to_unix_ms(at))
}

/// Returns `start + length` in whole milliseconds, or `None` if `length` is below 1 ms or the sum overflows.
pub(super) fn expiry_time(start: SystemTime, length: Duration) -> Option<SystemTime> {
    let length_ms = u64::try_from(length.as_millis()).ok()?;
    let end_ms = to_unix_ms(start).checked_add(length_ms)?;
    if length_ms == 0 { None } else { from_unix_ms(end_ms) }
}
