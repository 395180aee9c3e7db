//! Checks the claims of a JWT (RFC 7519) whose signature is valid, and finds what they allow.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::Value;

use super::access::Access;
use super::settings::JwtSettings;
use crate::identity::{Grant, Identity, Permission, QueuePattern};
use crate::tokens::{GRANTS_MAX, SUBJECT_BYTES_MAX};

/// Marks a grant as BBQ's in a claim such as `scope`, `groups` or `roles`.
const GRANT_PREFIX: &str = "bbq:";

/// Returns the access and its expiry time including leeway, or the reason the JWT is invalid.
pub(super) fn check(
    claims: &Value,
    settings: &JwtSettings,
    now: SystemTime,
) -> Result<(Access, SystemTime), String> {
    if claims["iss"] != settings.issuer.as_str() {
        return Err(format!("its `iss` must be {} (jwt.issuer)", settings.issuer));
    }
    let words = grant_words(claims, settings)?;

    let leeway = Duration::from_millis(settings.leeway_ms);
    let (expiry, expires_at) = parse_numeric_date(&claims["exp"])
        .and_then(|at| Some((at, at.checked_add(leeway)?)))
        .ok_or("`exp` is missing or invalid")?;
    if expires_at <= now {
        return Err("it has expired; get a new one".to_owned());
    }
    if claims.get("nbf").is_some_and(|not_before| {
        parse_numeric_date(not_before).is_none_or(|not_before| not_before > now + leeway)
    }) {
        return Err("it is not valid yet (`nbf`); check the clocks, or raise jwt.leeway_ms".to_owned());
    }
    // A JWT cannot be revoked. `iat` is optional, and one in the future must not shorten the lifetime.
    let start = parse_numeric_date(&claims["iat"]).map_or(now + leeway, |issued| issued.min(now + leeway));
    let lifetime_max = Duration::from_millis(settings.lifetime_max_ms);
    if !lifetime_max.is_zero() && expiry.duration_since(start).is_ok_and(|lifetime| lifetime > lifetime_max) {
        let limit = humantime::format_duration(lifetime_max);
        return Err(format!(
            "its lifetime is longer than {limit}; have the issuer shorten it, or raise jwt.lifetime_max_ms"
        ));
    }
    Ok((access_from_claims(claims, &words, settings)?, expires_at))
}

fn parse_numeric_date(seconds: &Value) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(Duration::try_from_secs_f64(seconds.as_f64()?).ok()?)
}

fn claim<'a>(claims: &'a Value, name: &str) -> &'a Value {
    claims.get(name).or_else(|| claims.pointer(name)).unwrap_or(&Value::Null)
}

/// The prefix that a grant needs. In a claim that other applications share, `admin` or `manage:users` is probably
/// meant for one of them.
fn required_prefix(grants_claim: &str) -> &'static str {
    let mut words = grants_claim.split(|it: char| !it.is_ascii_alphanumeric());
    if words.any(|word| word.eq_ignore_ascii_case("bbq")) { "" } else { GRANT_PREFIX }
}

/// The words of the grants claim that are meant for this server, without their prefix. Fails if the JWT is for
/// another service.
fn grant_words<'a>(
    claims: &'a Value,
    JwtSettings { audience, grants_claim, .. }: &JwtSettings,
) -> Result<Vec<&'a str>, String> {
    let words: Vec<_> = match claim(claims, grants_claim) {
        Value::String(words) => words.split(' ').collect(),
        Value::Array(words) => words.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    };
    // Cognito's tokens for machines have no `aud`. Each of their scopes names its resource server instead.
    let of_audience = |word: &'a str| word.strip_prefix(audience.as_str())?.strip_prefix('/');
    let is_audience = |value: &Value| value == audience.as_str();
    let named = &claims["aud"];
    if named.is_null() {
        let own: Vec<_> = words.into_iter().filter_map(of_audience).collect();
        return if own.is_empty() {
            Err(format!(
                "it needs the claim `aud`, or a scope such as {audience}/publish:jobs in `{grants_claim}` \
                 (jwt.audience, jwt.grants_claim)"
            ))
        } else {
            Ok(own)
        };
    }
    if !is_audience(named) && !named.as_array().is_some_and(|all| all.iter().any(is_audience)) {
        return Err(format!("its `aud` must include {audience} (jwt.audience)"));
    }
    let prefix = required_prefix(grants_claim);
    let own =
        |word: &'a str| of_audience(word).or(word.strip_prefix(GRANT_PREFIX)).or(word.strip_prefix(prefix));
    Ok(words.into_iter().filter_map(own).collect())
}

fn access_from_claims(
    claims: &Value,
    words: &[&str],
    JwtSettings { name_claim, grants_claim, .. }: &JwtSettings,
) -> Result<Access, String> {
    let short_string_claim =
        |name| claim(claims, name).as_str().filter(|text| (1..=SUBJECT_BYTES_MAX).contains(&text.len()));
    let Some(name) = short_string_claim(name_claim) else {
        return Err(format!(
            "it needs a name of 1 to {SUBJECT_BYTES_MAX} bytes in `{name_claim}` (jwt.name_claim)"
        ));
    };
    let grants: Vec<_> = words.iter().copied().filter_map(parse_grant).collect();
    if grants.is_empty() {
        let prefix = required_prefix(grants_claim);
        let advice =
            format!("give it grants such as {prefix}publish:jobs in `{grants_claim}` (jwt.grants_claim)");
        return Ok(Access::Subject { subject: name.to_owned(), identity: None, advice });
    }
    if grants.len() > GRANTS_MAX {
        return Err(format!("it has more than {GRANTS_MAX} grants in `{grants_claim}` (jwt.grants_claim)"));
    }
    // The issuer chooses the name. Without the `jwt:` prefix, a JWT could share the sessions and limits of a
    // local token that has the same name.
    let id = short_string_claim("jti").unwrap_or_default().to_owned();
    Ok(Access::Claims(Arc::new(Identity::new(id, format!("jwt:{name}"), grants))))
}

/// Parses one grant. The claim may contain scopes for other services, so anything else, including a
/// near match such as `admin:billing`, is ignored.
fn parse_grant(word: &str) -> Option<Grant> {
    let (name, queues) = word.split_once(':').unwrap_or((word, "*"));
    let permission = Permission::ALL.into_iter().find(|permission| permission.as_str() == name)?;
    if queues.is_empty() {
        return None;
    }
    let queues = queues.parse().ok()?;
    (permission != Permission::Admin || queues == QueuePattern::All).then_some(Grant { permission, queues })
}
