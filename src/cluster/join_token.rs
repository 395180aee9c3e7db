//! Join tokens: everything a new node needs to find the cluster and authenticate, in one string.
//!
//! The format is `bbq-join-` followed by unpadded base64url of the protobuf encoding of [`JoinToken`] and
//! its big-endian CRC-32. The checksum catches tokens that were copied incompletely.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use prost::Message as _;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

const PREFIX: &str = "bbq-join-";

/// A decoded join token. It contains a secret with admin permissions.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct JoinToken {
    /// The cluster id.
    #[prost(uint64, tag = "1")]
    pub cluster: u64,
    /// The `host:port` of every member.
    #[prost(string, repeated, tag = "2")]
    pub addresses: Vec<String>,
    /// The cluster's CA certificate, as DER.
    #[prost(bytes = "vec", tag = "3")]
    pub ca: Vec<u8>,
    /// The secret of the access token that authorizes the join.
    #[prost(string, tag = "4")]
    pub token: String,
}

/// The text is not a complete join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid or incomplete join token: it must start with {PREFIX} and contain no spaces; \
     `bbq cluster invite` prints a new one"
)]
pub struct InvalidJoinToken;

impl JoinToken {
    /// Converts the first certificate in `pem` to DER; `None` if there is none.
    #[must_use]
    pub fn ca_from_pem(pem: &str) -> Option<Vec<u8>> {
        CertificateDer::from_pem_slice(pem.as_bytes()).ok().map(|certificate| certificate.to_vec())
    }

    /// The CA certificate as PEM.
    #[must_use]
    pub fn ca_pem(&self) -> String {
        let text = STANDARD.encode(&self.ca);
        let lines: Vec<_> = text.as_bytes().chunks(64).map(String::from_utf8_lossy).collect();
        format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = self.encode_to_vec();
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        write!(f, "{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for JoinToken {
    type Err = InvalidJoinToken;

    fn from_str(text: &str) -> Result<Self, InvalidJoinToken> {
        let encoded = text.trim().strip_prefix(PREFIX).ok_or(InvalidJoinToken)?;
        let bytes = URL_SAFE_NO_PAD.decode(encoded).map_err(|_| InvalidJoinToken)?;
        let (bytes, crc) = bytes.split_last_chunk::<4>().ok_or(InvalidJoinToken)?;
        if crc32fast::hash(bytes) != u32::from_be_bytes(*crc) {
            return Err(InvalidJoinToken);
        }
        let join_token = Self::decode(bytes).map_err(|_| InvalidJoinToken)?;
        let is_complete =
            !join_token.addresses.is_empty() && !join_token.ca.is_empty() && !join_token.token.is_empty();
        is_complete.then_some(join_token).ok_or(InvalidJoinToken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_join_token_round_trips_and_a_damaged_one_is_rejected() {
        let join_token =
            JoinToken { cluster: 7, addresses: vec!["a:1".into()], ca: vec![1; 100], token: "t".into() };
        let text = join_token.to_string();
        assert_eq!(text.parse(), Ok(join_token));
        for bad in
            ["", "bbq-join-", "bbq-join-%", &text[..text.len() - 9], &text[5..], &text.replace('A', "B")]
        {
            assert_eq!(bad.parse::<JoinToken>(), Err(InvalidJoinToken), "{bad}");
        }
    }
}
