//! `tokens.json`, which stores the tokens with file mode 0600.
//!
//! ```json
//! {"version": 2, "xxh3": "..", "tokens": [{"id": "..", "name": "..", "sha256": "..", "created_at_ms": 0,
//!   "expires_at_ms": null, "grants": [{"permission": "publish", "queues": "orders*"}]}]}
//! ```
//!
//! A token may also have the fields `last_used_at_ms` and `replaced_by`. A token for client certificates has
//! `certificate` instead of `sha256`. `xxh3` is the XXH3-64 hash of the `tokens` array, serialized as compact
//! JSON, and is written as 16 hexadecimal digits.
//!
//! Invariants: the file is replaced atomically (write, fsync, rename, fsync the directory), and a file with a
//! wrong checksum or an unknown version is rejected.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use bbq_types::CertificatePattern;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::super::identity::Grant;
use super::entry::{SecretHash, TokenEntry, TokensById, is_id};
use super::{Token, TokenFileError};

const VERSION: u32 = 2;
/// The end of the year 9999, the largest `google.protobuf.Timestamp`.
const TIMESTAMP_MS_MAX: u64 = 253_402_300_799_999;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Contents {
    version: u32,
    xxh3: String,
    tokens: Vec<TokenRow>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenRow {
    id: String,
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
}

/// Reads the tokens. A missing file means no tokens.
pub(super) fn read(path: &Path) -> Result<TokensById, TokenFileError> {
    let text = match fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        Err(error) => return Err(TokenFileError::Read { path: path.to_owned(), error }),
    };
    parse(&text).map_err(|reason| TokenFileError::Corrupt { path: path.to_owned(), reason })
}

pub(super) fn parse(text: &[u8]) -> Result<TokensById, String> {
    let contents: Contents = serde_json::from_slice(text).map_err(|error| error.to_string())?;
    // Version 1 has the same layout, without some optional fields.
    if !(1..=VERSION).contains(&contents.version) {
        return Err(format!("its version is {}, but only 1 to {VERSION} are supported", contents.version));
    }
    let checksum = checksum(&contents.tokens).map_err(|error| error.to_string())?;
    if contents.xxh3 != checksum {
        return Err(format!("its checksum is {checksum}, but the file records {:?}", contents.xxh3));
    }
    let mut tokens = BTreeMap::new();
    for row in contents.tokens {
        let id = row.id.clone();
        let entry = row.into_entry().ok_or_else(|| format!("token {id:?} is malformed"))?;
        if tokens.insert(id.clone(), Arc::new(entry)).is_some() {
            return Err(format!("token {id:?} appears twice"));
        }
    }
    Ok(tokens)
}

/// Hashes the parsed rows rather than the file's text, so that formatting does not affect the checksum.
fn checksum(rows: &[TokenRow]) -> serde_json::Result<String> {
    Ok(format!("{:016x}", xxh3_64(&serde_json::to_vec(rows)?)))
}

impl TokenRow {
    fn from_entry(entry: &TokenEntry) -> Self {
        let Token { id, name, grants, created_at, expires_at, certificate, last_used_at, replaced_by } =
            entry.token.clone();
        Self {
            id,
            name,
            sha256: entry.hash.as_ref().map(SecretHash::to_hexadecimal),
            created_at_ms: to_unix_ms(created_at),
            expires_at_ms: expires_at.map(to_unix_ms),
            grants,
            certificate,
            last_used_at_ms: last_used_at.map(to_unix_ms),
            replaced_by,
        }
    }

    fn into_entry(self) -> Option<TokenEntry> {
        let hash = match (&self.sha256, &self.certificate) {
            (Some(hash), None) => Some(SecretHash::from_hexadecimal(hash)?),
            (None, Some(_)) => None,
            (Some(_), Some(_)) | (None, None) => return None,
        };
        let parse_optional_time = |at: Option<u64>| at.map_or(Some(None), |at| from_unix_ms(at).map(Some));
        let token = Token {
            id: self.id,
            name: self.name,
            grants: self.grants,
            created_at: from_unix_ms(self.created_at_ms)?,
            expires_at: parse_optional_time(self.expires_at_ms)?,
            certificate: self.certificate,
            last_used_at: parse_optional_time(self.last_used_at_ms)?,
            replaced_by: self.replaced_by,
        };
        is_id(&token.id).then(|| TokenEntry::new(token, hash))
    }
}

/// Serializes the tokens for the file.
pub(super) fn serialize(tokens: &TokensById) -> io::Result<Vec<u8>> {
    let rows: Vec<TokenRow> = tokens.values().map(|entry| TokenRow::from_entry(entry)).collect();
    let contents = Contents { version: VERSION, xxh3: checksum(&rows)?, tokens: rows };
    let mut text = serde_json::to_vec_pretty(&contents)?;
    text.push(b'\n');
    Ok(text)
}

/// Replaces the file atomically.
pub(super) fn write(path: &Path, tokens: &TokensById) -> io::Result<()> {
    let text = serialize(tokens)?;
    let temporary = path.with_extension("json.new");
    // Remove any temporary file left by a crash, because reopening it would not reset its mode.
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
    file.write_all(&text)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    let directory = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        Some(_) | None => Path::new("."),
    };
    File::open(directory)?.sync_all()
}

fn to_unix_ms(at: SystemTime) -> u64 {
    let since_epoch = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).map_or(TIMESTAMP_MS_MAX, |ms| ms.min(TIMESTAMP_MS_MAX))
}

fn from_unix_ms(milliseconds: u64) -> Option<SystemTime> {
    (milliseconds <= TIMESTAMP_MS_MAX).then(|| UNIX_EPOCH + Duration::from_millis(milliseconds))
}

/// Truncates a time to the file's precision.
pub(super) fn truncate_to_milliseconds(at: SystemTime) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(to_unix_ms(at))
}

/// Returns `start + length` in whole milliseconds, or `None` if `length` is below 1 ms or the sum overflows.
pub(super) fn expiry_time(start: SystemTime, length: Duration) -> Option<SystemTime> {
    let length_ms = u64::try_from(length.as_millis()).ok()?;
    let end_ms = to_unix_ms(start).checked_add(length_ms)?;
    if length_ms == 0 { None } else { from_unix_ms(end_ms) }
}
