//! Join tokens: everything a new node needs to find the cluster and authenticate, in one string.
//!
//! The format is `bbq-join-` followed by unpadded base64url of the protobuf encoding of [`JoinToken`] and
//! its big-endian CRC-32. The checksum catches tokens that were copied incompletely.
//!
//! The secret is an Ed25519 private key, and is never sent: the new node signs its own public key with it. A
//! member that was removed after the invitation therefore cannot use what the new node tells it.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bbq_raft::Node;
use prost::Message as _;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};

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
    /// The members when the token was created. The new node authenticates them by their keys.
    #[prost(message, repeated, tag = "3")]
    pub members: Vec<Node>,
    /// The 32 bytes of the secret.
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

impl JoinToken {
    /// A token with a new secret, and no members yet.
    pub(super) fn generate(cluster: u64, node: u64) -> Self {
        Self { cluster, node, members: Vec::new(), secret: rand::random::<[u8; 32]>().to_vec() }
    }

    /// `None` if the secret has the wrong length.
    fn key_pair(&self) -> Option<Ed25519KeyPair> {
        Ed25519KeyPair::from_seed_unchecked(&self.secret).ok()
    }

    /// The key with which the cluster verifies [`Self::sign`].
    pub(super) fn public_key(&self) -> Vec<u8> {
        self.key_pair().map(|pair| pair.public_key().as_ref().to_vec()).unwrap_or_default()
    }

    /// The proof that the token's holder wants `node_key` to join.
    pub(super) fn sign(&self, node_key: &[u8]) -> Vec<u8> {
        self.key_pair().map(|pair| pair.sign(node_key).as_ref().to_vec()).unwrap_or_default()
    }

    /// Whether the token with `public_key` made `signature` for `node_key`.
    pub(super) fn verify(public_key: &[u8], node_key: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, public_key).verify(node_key, signature).is_ok()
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
            join_token.node != 0 && !join_token.members.is_empty() && join_token.secret.len() == 32;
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
