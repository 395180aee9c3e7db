//! Tickets: all that a new node needs to find the cluster and to be let in, as one word.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use prost::Message as _;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

const PREFIX: &str = "bbq-join-";

/// A ticket.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct JoinToken {
    /// Names the cluster.
    #[prost(uint64, tag = "1")]
    pub cluster: u64,
    /// Where its nodes are.
    #[prost(string, repeated, tag = "2")]
    pub addresses: Vec<String>,
    /// The certificate of its authority.
    #[prost(bytes = "vec", tag = "3")]
    pub ca: Vec<u8>,
    /// The secret of a token that lets nodes in.
    #[prost(string, tag = "4")]
    pub token: String,
}

/// Why a text is no ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this is no whole join token: it begins with {PREFIX} and has no spaces; `bbq cluster invite` prints a new one"
)]
pub struct InvalidJoinToken;

impl JoinToken {
    /// The authority's certificate as a ticket has it; none if the text holds none.
    #[must_use]
    pub fn authority(pem: &str) -> Option<Vec<u8>> {
        CertificateDer::from_pem_slice(pem.as_bytes()).ok().map(|certificate| certificate.to_vec())
    }

    /// The same as PEM.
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
        let ticket = Self::decode(bytes).map_err(|_| InvalidJoinToken)?;
        let is_whole = !ticket.addresses.is_empty() && !ticket.ca.is_empty() && !ticket.token.is_empty();
        is_whole.then_some(ticket).ok_or(InvalidJoinToken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_reads_back_and_a_torn_one_is_none() {
        let ticket =
            JoinToken { cluster: 7, addresses: vec!["a:1".into()], ca: vec![1; 100], token: "t".into() };
        let text = ticket.to_string();
        assert_eq!(text.parse(), Ok(ticket));
        for bad in
            ["", "bbq-join-", "bbq-join-%", &text[..text.len() - 9], &text[5..], &text.replace('A', "B")]
        {
            assert_eq!(bad.parse::<JoinToken>(), Err(InvalidJoinToken), "{bad}");
        }
    }
}
