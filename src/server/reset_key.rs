//! Keeps the key of QUIC's stateless resets (RFC 9000 §10.3) in the data directory.
//!
//! With the key of the process before it, a restarted server can tell that process's clients that their
//! connections are gone. Otherwise they would wait for a timeout. Each node has its own key (§21.11).
//!
//! Invariant: the file is only an optimization. A lost or damaged key delays clients once, and never stops
//! the server.

use std::fs;
use std::path::Path;

use bbq_os::files;
use bbq_transport::quic::ResetKey;

/// The file, which holds the key's 32 bytes and nothing else.
const FILE: &str = "quic.key";

/// Reads the key, or creates one. Blocks.
pub(super) fn load_or_create(data_dir: &Path) -> ResetKey {
    let path = data_dir.join(FILE);
    if let Some(key) = fs::read(&path).ok().and_then(|bytes| bytes.try_into().ok()) {
        return ResetKey(key);
    }
    let key = ResetKey::random();
    if let Err(error) = files::replace(&path, &key.0, files::PRIVATE_MODE) {
        tracing::warn!(
            %error,
            file = %path.display(),
            "cannot save the key for stateless resets; HTTP/3 clients will notice the next crash later"
        );
    }
    key
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn the_key_is_private_survives_a_restart_and_is_replaced_if_it_is_cut_short() {
        let directory = tempfile::tempdir().unwrap();
        let load = || load_or_create(directory.path()).0;
        let path = directory.path().join(FILE);
        let first = load();
        assert_eq!(load(), first);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        fs::write(&path, &first[..7]).unwrap();
        let second = load();
        assert_ne!(second, first);
        assert_eq!(load(), second);
    }
}
