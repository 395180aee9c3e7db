//! The remedy for a damaged data directory, which depends on whether other nodes have its data.
//!
//! The store's errors name only the file and the fault. `bbq serve` and `bbq check` add the remedy from here.
//!
//! Invariant: a member of a cluster is never told to restore a backup. It would serve old data on its own.

use std::path::Path;

use bbq_broker::Stopped;

use crate::cluster::{self, Membership};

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
        match Membership::load(directory) {
            Ok(Some(membership)) if membership.is_removed => Self::UnknownMember,
            Ok(Some(membership)) if membership.peers().next().is_some() => Self::Member,
            Ok(Some(_)) => Self::OnlyMember,
            Ok(None) if !bbq_store::has_cluster_config(directory) => Self::Standalone,
            Ok(None) | Err(_) => Self::UnknownMember,
        }
    }

    /// The advice for damage in the directory.
    #[must_use]
    pub fn damage_advice(self) -> &'static str {
        match self {
            Self::Standalone | Self::OnlyMember => {
                "check the disk, and restore a backup into a new directory (`bbq restore`), or a copy of the \
                 directory from before the damage"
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

/// Appends the remedy to the error that ended the server in `directory`, if that is damage. Blocks.
#[must_use]
pub fn with_damage_advice(error: anyhow::Error, directory: &Path) -> anyhow::Error {
    if !cluster::is_damage(&error) && !matches!(error.downcast_ref(), Some(Stopped::Damaged(_))) {
        return error;
    }
    anyhow::anyhow!("{error:#}; {}", DirectoryOwner::of(directory).damage_advice())
}
