//! Verifies AWS Signature Version 4, from the `authorization` header or from a presigned URL.
//!
//! The algorithm is in the IAM User Guide, "Create a signed AWS API request". Any region is accepted.
//!
//! Invariants:
//! - The signature must cover the host, the body and `x-amz-target`. Otherwise a captured request could be
//!   turned into another action.
//! - No error repeats the access key ID or the expected signature.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http::header::AUTHORIZATION;
use http::request::Parts;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use ring::{digest, hmac};

use super::error::{Error, ErrorKind, echo};
use super::input::{TARGET_HEADER, decode_form};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const TERMINATOR: &str = "aws4_request";
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
const SIGNATURE_PARAMETER: &str = "X-Amz-Signature";
/// How far a client's clock may be off.
const SKEW_MAX: Duration = Duration::from_secs(15 * 60);
/// The longest lifetime of a presigned URL.
const EXPIRES_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);
const REGION_BYTES_MAX: usize = 64;
const SIGNED_HEADERS_MAX: usize = 100;
/// Everything but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// The service in a signature's scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SignedFor {
    Sqs,
    Sts,
}

impl SignedFor {
    fn as_str(self) -> &'static str {
        match self {
            Self::Sqs => "sqs",
            Self::Sts => "sts",
        }
    }
}

/// A request's claim to be signed, which is well formed and current, but not verified yet.
pub(super) struct Signature {
    pub(super) access_key_id: String,
    pub(super) region: String,
    pub(super) signed_for: SignedFor,
    /// The time of signing, in [`TIME_FORMAT`].
    timestamp: String,
    /// Header names in ascending order, separated by `;`.
    signed_headers: String,
    tag: [u8; 32],
    /// The decoded parameters of the URL.
    query: Vec<(String, String)>,
}

/// The parts of a signature as the request has them.
#[derive(Default)]
struct Fields<'a> {
    algorithm: Option<&'a str>,
    credential: Option<&'a str>,
    signed_headers: Option<&'a str>,
    signature: Option<&'a str>,
    timestamp: Option<&'a str>,
    expires: Option<&'a str>,
}

impl<'a> Fields<'a> {
    fn from_header(authorization: &'a str, timestamp: Option<&'a str>) -> Self {
        let (algorithm, rest) = authorization.split_once(' ').unwrap_or((authorization, ""));
        let get = |name: &str| {
            rest.split(',')
                .filter_map(|part| part.trim().split_once('='))
                .find(|it| it.0 == name)
                .map(|it| it.1)
        };
        Self {
            algorithm: Some(algorithm),
            credential: get("Credential"),
            signed_headers: get("SignedHeaders"),
            signature: get("Signature"),
            timestamp,
            expires: None,
        }
    }

    fn from_query(query: &'a [(String, String)]) -> Self {
        let get = |name: &str| query.iter().find(|it| it.0 == name).map(|it| it.1.as_str());
        Self {
            algorithm: get("X-Amz-Algorithm"),
            credential: get("X-Amz-Credential"),
            signed_headers: get("X-Amz-SignedHeaders"),
            signature: get(SIGNATURE_PARAMETER),
            timestamp: get("X-Amz-Date"),
            expires: get("X-Amz-Expires"),
        }
    }
}

fn incomplete(problem: &str) -> Error {
    ErrorKind::IncompleteSignature
        .with(format!("The request's Signature Version 4 is incomplete: {problem}."))
}

impl Signature {
    /// Reads the signature of a request that arrives at `now`.
    pub(super) fn parse(head: &Parts, now: SystemTime) -> Result<Self, Error> {
        let query = decode_form(head.uri.query().unwrap_or_default().as_bytes())?;
        let header = |name: &str| head.headers.get(name).map(|value| value.to_str().unwrap_or_default());
        let fields = match header(AUTHORIZATION.as_str()) {
            Some(authorization) => Fields::from_header(authorization, header("x-amz-date")),
            None => Fields::from_query(&query),
        };
        let algorithm = fields.algorithm.ok_or_else(|| {
            ErrorKind::MissingAuthenticationToken.with(
                "The request has no Signature Version 4. Create a key with `bbq token create NAME --sqs`, and \
                 give it to the client.",
            )
        })?;
        if algorithm != ALGORITHM {
            return Err(incomplete("the algorithm must be AWS4-HMAC-SHA256"));
        }
        let credential: Vec<_> = fields.credential.unwrap_or_default().splitn(6, '/').collect();
        let [access_key_id, date, region, service, TERMINATOR] = credential[..] else {
            return Err(incomplete("Credential must be KEY/DATE/REGION/sqs/aws4_request"));
        };
        let timestamp = fields.timestamp.unwrap_or_default();
        check_time(timestamp, fields.expires, now)?;
        if timestamp.get(..8) != Some(date) || region.len() > REGION_BYTES_MAX {
            return Err(incomplete(
                "Credential must have the date of X-Amz-Date, and a region of at most 64 bytes",
            ));
        }
        let Some(signed_for) = [SignedFor::Sqs, SignedFor::Sts].into_iter().find(|it| it.as_str() == service)
        else {
            return Err(ErrorKind::SignatureDoesNotMatch.with(format!(
                "The request is signed for the service {:?}, but this endpoint serves only 'sqs' and 'sts'.",
                echo(service)
            )));
        };
        let signed_headers = fields.signed_headers.unwrap_or_default();
        let names = || signed_headers.split(';');
        let covers = |header| names().any(|name| name == header);
        if !covers("host") || head.headers.contains_key(TARGET_HEADER) && !covers(TARGET_HEADER) {
            return Err(incomplete("SignedHeaders must include host, and x-amz-target if it is sent"));
        }
        // A repeated name would let a short request have a long canonical form.
        if names().count() > SIGNED_HEADERS_MAX
            || !names().is_sorted_by(|a, b| a < b)
            || has_upper_case(signed_headers)
        {
            return Err(incomplete(
                "SignedHeaders must be at most 100 distinct names, in lower case and in order",
            ));
        }
        let tag = hex::FromHex::from_hex(fields.signature.unwrap_or_default());
        Ok(Self {
            access_key_id: access_key_id.to_owned(),
            region: region.to_owned(),
            signed_for,
            timestamp: timestamp.to_owned(),
            signed_headers: signed_headers.to_owned(),
            tag: tag.map_err(|_| incomplete("Signature must be 64 hexadecimal digits"))?,
            query,
        })
    }

    /// Checks the signature against the request as it was received, in constant time.
    pub(super) fn verify(&self, secret: &str, head: &Parts, body: &[u8]) -> Result<(), Error> {
        let date = self.timestamp.get(..8).unwrap_or_default();
        let scope = [date, &self.region, self.signed_for.as_str(), TERMINATOR];
        let new_key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let derive = |key: hmac::Key, part: &&str| new_key(hmac::sign(&key, part.as_bytes()).as_ref());
        let key = scope.iter().fold(new_key(format!("AWS4{secret}").as_bytes()), derive);
        let request_hash = sha256_hex(&self.canonical_request(head, body));
        let signed = format!("{ALGORITHM}\n{}\n{}\n{request_hash}", self.timestamp, scope.join("/"));
        hmac::verify(&key, signed.as_bytes(), &self.tag).map_err(|_| {
            ErrorKind::SignatureDoesNotMatch.with(
                "The request's signature does not match. Check the secret access key, and that no proxy changes \
                 the Host header or the path.",
            )
        })
    }

    fn canonical_request(&self, head: &Parts, body: &[u8]) -> Vec<u8> {
        let method = &head.method;
        let path = canonical_path(head.uri.path());
        let query = self.canonical_query();
        let mut text = format!("{method}\n{path}\n{query}\n").into_bytes();
        for name in self.signed_headers.split(';') {
            text.extend_from_slice(name.as_bytes());
            text.push(b':');
            for (index, value) in head.headers.get_all(name).iter().enumerate() {
                if index > 0 {
                    text.push(b',');
                }
                let words = value.as_bytes().split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
                for (index, word) in words.enumerate() {
                    if index > 0 {
                        text.push(b' ');
                    }
                    text.extend_from_slice(word);
                }
            }
            text.push(b'\n');
        }
        text.extend_from_slice(format!("\n{}\n{}", self.signed_headers, sha256_hex(body)).as_bytes());
        text
    }

    fn canonical_query(&self) -> String {
        let signed = self.query.iter().filter(|(name, _)| name != SIGNATURE_PARAMETER);
        let mut pairs: Vec<_> = signed.map(|(name, value)| (escape(name), escape(value))).collect();
        pairs.sort_unstable();
        pairs.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("&")
    }
}

fn has_upper_case(text: &str) -> bool {
    text.bytes().any(|byte| byte.is_ascii_uppercase())
}

/// Checks that a request from `timestamp` is still valid. A presigned URL says for how many seconds it is.
fn check_time(timestamp: &str, expires: Option<&str>, now: SystemTime) -> Result<(), Error> {
    let parsed = if timestamp.len() == 16 {
        jiff::civil::DateTime::strptime(TIME_FORMAT, timestamp).ok()
    } else {
        None
    };
    let signed_at = parsed.and_then(|time| jiff::tz::Offset::UTC.to_timestamp(time).ok());
    let signed_at = signed_at.and_then(|time| u64::try_from(time.as_second()).ok()).map(Duration::from_secs);
    let signed_at =
        signed_at.ok_or_else(|| incomplete("X-Amz-Date must be a time such as 20260131T235959Z"))?;
    let lifetime = expires.map_or(Some(SKEW_MAX), |seconds| seconds.parse().ok().map(Duration::from_secs));
    let lifetime = lifetime.filter(|lifetime| *lifetime <= EXPIRES_MAX);
    let lifetime = lifetime.ok_or_else(|| incomplete("X-Amz-Expires must be at most 604800 seconds"))?;
    let since_epoch = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    if (signed_at.saturating_sub(SKEW_MAX)..=signed_at + lifetime).contains(&since_epoch) {
        return Ok(());
    }
    Err(ErrorKind::RequestExpired.with(format!(
        "Signature expired or not yet current: it is from {timestamp} and valid for {} seconds, but the server's \
         time is {}. Set the clocks right.",
        lifetime.as_secs(),
        humantime::format_rfc3339_seconds(now),
    )))
}

/// The path without empty and dot segments. Its escapes are escaped again, as for every service but S3.
fn canonical_path(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => _ = segments.pop(),
            _ => segments.push(escape(segment)),
        }
    }
    let trailing_slash = if path.ends_with('/') && !segments.is_empty() { "/" } else { "" };
    format!("/{}{trailing_slash}", segments.join("/"))
}

fn escape(text: &str) -> String {
    percent_encode(text.as_bytes(), ESCAPED).to_string()
}

pub(super) fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}
