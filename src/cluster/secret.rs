//! The secret that the listed peers share (`cluster.secret_file`).
//!
//! It authenticates the queries with which a cluster is founded or joined. Members authenticate each other by
//! their keys, so they don't depend on it. The file is read at each use, and replacing it rotates the secret.
//!
//! A message is sealed with HMAC-SHA-256 (RFC 2104) over its direction, the public keys that both ends have proved
//! in the TLS handshake, and its content. So whoever answers at a peer's address can neither replay nor relay it.

use anyhow::{Context as _, anyhow, ensure};
use bbq_os::files::{self, Content, Origin};
use bbq_os::text_file;
use ring::hmac;
use tokio::task::spawn_blocking;

use crate::config::ClusterSection;

/// Anybody who answers at a peer's address gets a sealed message, and can try to guess the secret from it.
const SECRET_BYTES_MIN: usize = 32;

pub(super) struct Secret(hmac::Key);

/// A protobuf message, and its authentication code.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Sealed {
    #[prost(bytes = "vec", tag = "1")]
    content: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    code: Vec<u8>,
}

/// The public keys of the two ends of a connection, 32 bytes each.
pub(super) struct Keys {
    pub(super) asking: Vec<u8>,
    pub(super) answering: Vec<u8>,
}

#[derive(Clone, Copy)]
pub(super) enum Direction {
    Request,
    Reply,
}

impl Secret {
    /// Reads the secret. It may be binary. White space around it, and a text's byte order mark, don't count.
    pub(super) async fn load(settings: &ClusterSection) -> anyhow::Result<Self> {
        let path = settings.secret_file.clone().context("cluster.secret_file is not set")?;
        let read = move || {
            files::verify(&path, Origin::Explicit, Content::Secret)?;
            let bytes =
                text_file::read_bytes(&path).with_context(|| format!("cannot read {}", path.display()))?;
            let secret = text_file::decode(&bytes).map_or(&bytes[..], str::as_bytes).trim_ascii();
            ensure!(
                secret.len() >= SECRET_BYTES_MIN,
                "the secret has {} bytes, and needs at least {SECRET_BYTES_MIN}; `openssl rand -hex 32` makes one",
                secret.len()
            );
            Ok(Self(hmac::Key::new(hmac::HMAC_SHA256, secret)))
        };
        spawn_blocking(read).await?.context("cluster.secret_file")
    }

    pub(super) fn seal(&self, direction: Direction, keys: &Keys, message: &impl prost::Message) -> Sealed {
        let content = message.encode_to_vec();
        let code = hmac::sign(&self.0, &covered_bytes(direction, keys, &content)).as_ref().to_vec();
        Sealed { content, code }
    }

    pub(super) fn open<M: prost::Message + Default>(
        &self,
        direction: Direction,
        keys: &Keys,
        Sealed { content, code }: &Sealed,
    ) -> anyhow::Result<M> {
        let verified = hmac::verify(&self.0, &covered_bytes(direction, keys, content), code);
        verified.map_err(|_| anyhow!("it has another secret (cluster.secret_file)"))?;
        Ok(M::decode(&content[..])?)
    }
}

fn covered_bytes(direction: Direction, keys: &Keys, content: &[u8]) -> Vec<u8> {
    [&[direction as u8], &keys.asking[..], &keys.answering[..], content].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_secret_is_the_same_however_an_editor_saves_it() {
        let seal = async |content: &[u8]| {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, content).unwrap();
            let settings =
                ClusterSection { secret_file: Some(file.path().into()), ..ClusterSection::default() };
            let keys = Keys { asking: vec![], answering: vec![] };
            Secret::load(&settings).await.unwrap().seal(Direction::Request, &keys, &7_u64).code
        };
        let secret = "s".repeat(SECRET_BYTES_MIN);
        assert_eq!(seal(format!("\u{feff}{secret}\r\n").as_bytes()).await, seal(secret.as_bytes()).await);
        assert_ne!(seal(&[0xfe; SECRET_BYTES_MIN]).await, seal(&[0xff; SECRET_BYTES_MIN]).await);
    }

    #[test]
    fn a_message_opens_only_with_its_secret_direction_and_keys() {
        let secret = |text: &[u8]| Secret(hmac::Key::new(hmac::HMAC_SHA256, text));
        let keys = |asking, answering| Keys { asking: vec![asking; 32], answering: vec![answering; 32] };
        let sealed = secret(b"a").seal(Direction::Request, &keys(1, 2), &7_u64);
        let open = |text, direction, keys| secret(text).open::<u64>(direction, &keys, &sealed).ok();
        assert_eq!(open(b"a", Direction::Request, keys(1, 2)), Some(7));
        assert_eq!(open(b"b", Direction::Request, keys(1, 2)), None);
        assert_eq!(open(b"a", Direction::Reply, keys(1, 2)), None);
        assert_eq!(open(b"a", Direction::Request, keys(3, 2)), None);
        assert_eq!(open(b"a", Direction::Request, keys(1, 3)), None);
    }
}
