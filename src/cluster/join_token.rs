//! Join tokens: everything a new node needs to find the cluster and authenticate, in one string.
//!
//! The format is `bbq-join-` followed by unpadded base64url of the protobuf encoding of [`JoinToken`] and
//! its big-endian CRC-32. The checksum catches tokens that were copied incompletely.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message as _;

use crate::raft::Node;

const PREFIX: &str = "bbq-join-";

/// A decoded join token. It allows one join, and is no access token.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct JoinToken {
    /// The cluster id.
    #[prost(uint64, tag = "1")]
    pub cluster: u64,
    /// The id that is reserved for the new node.
    #[prost(uint64, tag = "2")]
    pub node: u64,
    /// The members when the token was created. The new node reveals the secret only to their keys.
    #[prost(message, repeated, tag = "3")]
    pub members: Vec<Node>,
    /// The secret, whose hash is in the cluster configuration.
    #[prost(bytes = "vec", tag = "4")]
    pub secret: Vec<u8>,
}

/// The text is not a complete join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid or incomplete join token: it must start with {PREFIX} and contain no spaces; \
     `bbq cluster invite` prints a new one"
)]
pub struct InvalidJoinToken;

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
            join_token.node != 0 && !join_token.members.is_empty() && !join_token.secret.is_empty();
        is_complete.then_some(join_token).ok_or(InvalidJoinToken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_join_token_round_trips_and_a_damaged_one_is_rejected() {
        let member = Node { id: 1, address: "a:1".into(), public_key: vec![0; 32] };
        let join_token = JoinToken { cluster: 7, node: 2, members: vec![member], secret: vec![1; 32] };
        let text = join_token.to_string();
        assert_eq!(text.parse(), Ok(join_token));
        for bad in
            ["", "bbq-join-", "bbq-join-%", &text[..text.len() - 9], &text[5..], &text.replace('A', "B")]
        {
            assert_eq!(bad.parse::<JoinToken>(), Err(InvalidJoinToken), "{bad}");
        }
    }
}
