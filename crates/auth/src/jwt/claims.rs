//! Verifies one JWT (RFC 7519) and builds an [`Identity`] from its claims.
//!
//! Invariants: no claim is read before the signature has been verified.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Validation};
use serde_json::Value;

use super::keys::IssuerKey;
use super::settings::JwtSettings;
use crate::identity::{Grant, Identity, Permission, QueuePattern};
use crate::tokens::GRANTS_MAX;

pub(super) const MALFORMED: &str = "it is malformed, or not signed with RSA, ES256, ES384 or EdDSA";
/// The maximum length of the caller's name, in bytes. This is the limit for `sub` in OpenID Connect Core,
/// section 2.
const NAME_BYTES_MAX: usize = 255;
/// Marks a grant as BBQ's in a claim such as `scope`, `groups` or `roles`.
const GRANT_PREFIX: &str = "bbq:";

/// Returns the identity and its expiry time including leeway, or the reason the JWT is invalid.
pub(super) fn verify(
    jwt: &str,
    key: &IssuerKey,
    algorithm: Algorithm,
    settings: &JwtSettings,
    now: SystemTime,
) -> Result<(Identity, SystemTime), String> {
    if !key.allows_algorithm(algorithm) {
        return Err(format!("its key is not for the algorithm {algorithm:?}"));
    }
    let mut validation = Validation::new(algorithm);
    validation.set_issuer(&[&settings.issuer]);
    validation.set_audience(&[&settings.audience]);
    validation.set_required_spec_claims(&["iss", "aud"]);
    // Check `exp` below against `now`; the library would use the system clock.
    validation.validate_exp = false;
    let decoded = jsonwebtoken::decode::<Value>(jwt, &key.decoding_key, &validation);
    let claims = decoded.map_err(|error| describe_error(error.kind(), settings))?.claims;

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
    Ok((identity_from_claims(&claims, settings)?, expires_at))
}

fn describe_error(error: &ErrorKind, settings: &JwtSettings) -> String {
    match error {
        ErrorKind::InvalidSignature => "its signature is invalid".to_owned(),
        ErrorKind::InvalidIssuer => format!("its `iss` must be {} (jwt.issuer)", settings.issuer),
        ErrorKind::InvalidAudience => format!("its `aud` must include {} (jwt.audience)", settings.audience),
        ErrorKind::MissingRequiredClaim(claim) => format!("it lacks the claim `{claim}`"),
        _ => MALFORMED.to_owned(),
    }
}

fn parse_numeric_date(seconds: &Value) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(Duration::try_from_secs_f64(seconds.as_f64()?).ok()?)
}

fn identity_from_claims(
    claims: &Value,
    JwtSettings { name_claim, grants_claim, .. }: &JwtSettings,
) -> Result<Identity, String> {
    let claim = |name: &str| claims.get(name).or_else(|| claims.pointer(name));
    let short_string_claim =
        |name| claim(name).and_then(Value::as_str).filter(|text| (1..=NAME_BYTES_MAX).contains(&text.len()));
    let Some(name) = short_string_claim(name_claim) else {
        return Err(format!(
            "it needs a name of 1 to {NAME_BYTES_MAX} bytes in `{name_claim}` (jwt.name_claim)"
        ));
    };
    // In a claim that other applications share, `admin` or `manage:users` is probably meant for one of them.
    let is_own_claim = grants_claim
        .split(|it: char| !it.is_ascii_alphanumeric())
        .any(|word| word.eq_ignore_ascii_case("bbq"));
    let grant_of =
        |word: &str| parse_grant(word.strip_prefix(GRANT_PREFIX).or(is_own_claim.then_some(word))?);
    let grants: Vec<_> = match claim(grants_claim) {
        Some(Value::String(words)) => words.split(' ').filter_map(grant_of).collect(),
        Some(Value::Array(words)) => words.iter().filter_map(Value::as_str).filter_map(grant_of).collect(),
        _ => Vec::new(),
    };
    if !(1..=GRANTS_MAX).contains(&grants.len()) {
        let prefix = if is_own_claim { "" } else { GRANT_PREFIX };
        return Err(format!(
            "it needs 1 to {GRANTS_MAX} grants such as {prefix}publish:jobs in `{grants_claim}` \
             (jwt.grants_claim)"
        ));
    }
    // The issuer chooses the name. Without the `jwt:` prefix, a JWT could share the sessions and limits of a
    // local token that has the same name.
    Ok(Identity::new(short_string_claim("jti").unwrap_or_default().to_owned(), format!("jwt:{name}"), grants))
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
