//! The remedy for an unusable data directory. For damage, it depends on whether other nodes have the data.
//!
//! The store's errors name only the file and the fault. `bbq serve` and `bbq check` add the remedy from here.
//!
//! Invariant: a member of a cluster is never told to restore a backup. It would serve old data on its own.

use std::io;
use std::path::Path;

use bbq_broker::Stopped;
use rustix::io::Errno;
use rustix::process::{getegid, geteuid};

use crate::cluster::{self, NodeIdentity};

/// Whose data directory it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectoryOwner {
    /// A standalone server, or nobody yet.
    Standalone,
    /// The only node of a cluster.
    OnlyMember,
    /// A node that knows other members of its cluster.
    Member,
    /// A node of a cluster that its peers no longer know: it was removed, or has lost its identity.
    UnknownMember,
}

impl DirectoryOwner {
    /// Blocks.
    #[must_use]
    pub fn of(directory: &Path) -> Self {
        if !directory.is_dir() {
            return Self::Standalone;
        }
        match NodeIdentity::load(directory) {
            Ok(Some(identity)) if identity.is_removed => Self::UnknownMember,
            Ok(Some(identity)) if identity.peers().next().is_some() => Self::Member,
            Ok(Some(_)) => Self::OnlyMember,
            Ok(None) if !bbq_store::has_cluster_config(directory) => Self::Standalone,
            Ok(None) | Err(_) => Self::UnknownMember,
        }
    }

    /// The advice for damage in the directory.
    #[must_use]
    pub fn damage_advice(self) -> &'static str {
        match self {
            Self::Standalone => {
                "check the disk, and restore a backup into a new directory (`bbq restore`), or a copy of the \
                 directory from before the damage. If the journal has only lost its last entries, `bbq salvage DIR \
                 FILE` saves the rest as a backup"
            }
            Self::OnlyMember => {
                "check the disk, and restore a backup into a new directory (`bbq restore`). If the journal has \
                 only lost its last entries, `bbq cluster force-new DIR` continues without them"
            }
            Self::Member => {
                "this node restores itself from its peers when it is started; don't put a backup or an old \
                 copy in its place"
            }
            Self::UnknownMember => {
                "remove this node (`bbq cluster remove`) and let it join again with an empty data directory; \
                 don't put a backup or an old copy in its place"
            }
        }
    }
}

/// Appends the remedy to the error that ended the server in `directory`, if that is damaged or belongs to
/// another user. Blocks.
#[must_use]
pub fn with_advice(error: anyhow::Error, directory: &Path) -> anyhow::Error {
    if cluster::is_damage(&error) || matches!(error.downcast_ref(), Some(Stopped::Damaged(_))) {
        return anyhow::anyhow!("{error:#}; {}", DirectoryOwner::of(directory).damage_advice());
    }
    // The text is searched because sled and the store put the cause into their messages.
    let text = format!("{error:#}");
    let directory = directory.display().to_string();
    let directory = directory.trim_end_matches('/');
    // A whole path must match, or the directory `bbq` would be blamed for /etc/bbq/key.pem.
    let is_named = ['/', ':'].iter().any(|end| text.contains(&format!(" {directory}{end}")));
    if !directory.is_empty() && is_named && text.contains(&io::Error::from(Errno::ACCESS).to_string()) {
        let owner = format!("{}:{}", geteuid().as_raw(), getegid().as_raw());
        return anyhow::anyhow!(
            "{text}; the data directory must belong to the server's user. As root, run `mkdir -p {directory} \
             && chown -R {owner} {directory}`; for a container, run it on the host's path of the volume"
        );
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advice_for(path: &str, errno: Errno) -> String {
        let error = bbq_store::OpenError::Io { action: "open", path: path.into(), error: errno.into() };
        with_advice(error.into(), Path::new("/data")).to_string()
    }

    #[test]
    fn only_a_forbidden_data_directory_is_answered_with_chown() {
        let chown = format!("chown -R {}:{} /data`", geteuid().as_raw(), getegid().as_raw());
        assert!(advice_for("/data/LOCK", Errno::ACCESS).contains(&chown));
        assert!(!advice_for("/etc/bbq/key.pem", Errno::ACCESS).contains("chown"));
        assert!(advice_for("/data", Errno::ACCESS).contains(&chown));
        assert!(!advice_for("/etc/data/key.pem", Errno::ACCESS).contains("chown"));
        assert!(!advice_for("/database/key.pem", Errno::ACCESS).contains("chown"));
        assert!(!advice_for("/data/LOCK", Errno::NOSPC).contains("chown"));
    }
}
