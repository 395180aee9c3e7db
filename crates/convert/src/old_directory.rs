//! Reads what clients depend on and a backup lacks from the old data directory: the CA and, in formats 1 and 3, the
//! tokens.
//!
//! ```text
//! format   CA                                               tokens
//! 1        none: its key was never stored                   tokens.json
//! 3        ca.pem and ca.key                                tokens.json, or in a cluster journal/charter-N
//! 6, 13    ca.key, or in a cluster journal/config-N         in the backup
//! ```
//!
//! Invariant: nothing in the directory is changed.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use bbq_store::{MirroredFile, OpenError};
use bytes::Bytes;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::error::{Error, Result};
use crate::format::{EarlyFormat, without_crc};

/// The data directory from which a backup was taken.
pub struct OldDirectory {
    /// `None` if the directory has no generated certificate.
    pub tls: Option<TlsFiles>,
    /// Whether the directory is that of a cluster node of format 3, whose backups have no cluster ID.
    pub is_node_of_format_3: bool,
    /// Today's row of each token, by its ID.
    pub(crate) tokens: Vec<(String, Bytes)>,
}

/// The files with which a server can be trusted by the old server's clients.
pub enum TlsFiles {
    /// The content of today's `ca.key`.
    Authority(Vec<u8>),
    /// The server's certificate and its key. No other certificate can be made for the CA.
    Certificate { certificate: Vec<u8>, key: Vec<u8>, ca: Vec<u8> },
}

fn unusable(file: &Path, problem: impl std::fmt::Display) -> Error {
    Error::OldFile { file: file.to_owned(), problem: problem.to_string() }
}

/// `None` if there is no such file.
fn read(file: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        content => content.map(Some).map_err(|error| unusable(file, error)),
    }
}

impl OldDirectory {
    /// Blocking.
    ///
    /// # Errors
    /// If `root` is not a data directory of `format`, or a file in it is damaged.
    pub fn read(root: &Path, format: EarlyFormat) -> Result<Self> {
        let checked = bbq_store::check_format_version(root);
        if !matches!(checked, Err(OpenError::UnsupportedFormat { found, .. }) if found.0 == format as u32) {
            let problem =
                format!("it is not a readable data directory of the backup's format, {}", format as u32);
            return Err(unusable(root, problem));
        }
        let pair = |first, second| Ok::<_, Error>(read(&root.join(first))?.zip(read(&root.join(second))?));
        let tls = match format {
            EarlyFormat::V1 => pair("server.pem", "server.key")?
                .zip(read(&root.join("ca.pem"))?)
                .map(|((certificate, key), ca)| TlsFiles::Certificate { certificate, key, ca }),
            EarlyFormat::V3 => {
                pair("ca.pem", "ca.key")?.map(|(root, key)| TlsFiles::Authority([root, key].concat()))
            }
            EarlyFormat::V6 | EarlyFormat::V13 => read_authority(root)?.map(TlsFiles::Authority),
        };
        let tokens = if format.backs_up_tokens() { Vec::new() } else { read_tokens(root)? };
        Ok(Self { tls, is_node_of_format_3: root.join("node.json").exists(), tokens })
    }
}

fn read_authority(root: &Path) -> Result<Option<Vec<u8>>> {
    /// The field of a cluster's configuration that is needed.
    #[derive(prost::Message)]
    struct Configuration {
        #[prost(bytes = "vec", tag = "14")]
        ca: Vec<u8>,
    }
    let file = root.join("journal/config");
    match MirroredFile::inspect(&file)?.value {
        Some(value) => Ok(Some(Configuration::decode(value).map_err(|error| unusable(&file, error))?.ca)),
        None => read(&root.join("ca.key")),
    }
}

/// The content of `tokens.json` as a cluster has agreed on it. The two files are `| count u64 | charter | crc u32 |`.
fn read_charter_tokens(root: &Path) -> Result<Option<Vec<u8>>> {
    #[derive(prost::Message)]
    struct Charter {
        #[prost(bytes = "vec", tag = "9")]
        tokens: Vec<u8>,
    }
    let files = [root.join("journal/charter-0"), root.join("journal/charter-1")];
    let copies = [read(&files[0])?, read(&files[1])?];
    if copies == [None, None] {
        return Ok(None);
    }
    // The copy with the higher count sorts last.
    let newest = copies.iter().flatten().filter_map(|copy| without_crc(copy)).max();
    let charter = newest.and_then(|copy| Charter::decode(copy.get(8..)?).ok());
    Ok(Some(
        charter
            .ok_or_else(|| unusable(&files[0], "both copies are damaged; name another node's directory"))?
            .tokens,
    ))
}

#[derive(Deserialize)]
struct TokenFile {
    /// The checksum of `tokens` as compact JSON.
    xxh3: String,
    tokens: Vec<Token>,
}

/// Without `id`, it is today's row. The order of the fields is that of the checksum.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Token {
    #[serde(skip_serializing_if = "String::is_empty")]
    id: String,
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    sha256: Option<String>,
    created_at_ms: u64,
    expires_at_ms: Option<u64>,
    grants: Vec<Grant>,
    #[serde(skip_serializing_if = "Option::is_none")]
    certificate: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_used_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    replaced_by: Option<String>,
}

#[derive(Deserialize, Serialize)]
struct Grant {
    permission: String,
    queues: String,
}

fn read_tokens(root: &Path) -> Result<Vec<(String, Bytes)>> {
    let file = root.join("tokens.json");
    let agreed = read_charter_tokens(root)?;
    let Some(text) = agreed.map_or_else(|| read(&file), |text| Ok(Some(text)))? else {
        return Ok(Vec::new());
    };
    let not_json = |error| unusable(&file, error);
    let TokenFile { xxh3, tokens } = serde_json::from_slice(&text).map_err(not_json)?;
    if xxh3 != format!("{:016x}", xxh3_64(&serde_json::to_vec(&tokens).map_err(not_json)?)) {
        return Err(unusable(&file, "its checksum does not match"));
    }
    let rows = tokens.into_iter().map(|mut token| {
        let id = std::mem::take(&mut token.id);
        Ok((id, serde_json::to_vec(&token).map_err(not_json)?.into()))
    });
    rows.collect()
}
