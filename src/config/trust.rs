//! Checks the ownership and mode of configuration files and client profiles before they are read.
//!
//! A file that another user can write could redirect a client, with its token, to a malicious server.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

const OTHERS_WRITE_BIT: u32 = 0o002;
const GROUP_WRITE_BIT: u32 = 0o020;

/// How a file was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileOrigin {
    /// The user named it explicitly, so any owner is accepted.
    Named,
    /// It was found at a default path, so it must belong to the user or to root.
    Found,
}

/// The reason a file is not trusted.
#[derive(Debug, thiserror::Error)]
pub enum Untrusted {
    #[error(
        "{} belongs to another user (uid {owner}); name it explicitly if you trust that user, or work in \
         another directory",
        .path.display()
    )]
    OtherOwner { path: PathBuf, owner: u32 },
    #[error(
        "{0} is writable by other users; verify its contents, then run `chmod go-w {0}`",
        .path.display()
    )]
    Writable { path: PathBuf },
}

#[derive(Clone, Copy, Debug)]
struct ReadingUser {
    user: u32,
    group: u32,
}

/// Checks `path`. A missing or inaccessible file passes, because the later read reports a clearer error.
///
/// # Errors
/// If another user could have written the file.
pub fn verify(path: &Path, origin: FileOrigin) -> Result<(), Untrusted> {
    let Ok(metadata) = fs::metadata(path) else { return Ok(()) };
    let reader =
        ReadingUser { user: rustix::process::geteuid().as_raw(), group: rustix::process::getegid().as_raw() };
    check_metadata(path, &metadata, origin, reader)
}

fn check_metadata(
    path: &Path,
    metadata: &Metadata,
    origin: FileOrigin,
    reader: ReadingUser,
) -> Result<(), Untrusted> {
    // The mode of a pipe or terminal says nothing about who wrote the data.
    if !metadata.is_file() {
        return Ok(());
    }
    if origin == FileOrigin::Found && ![reader.user, 0].contains(&metadata.uid()) {
        return Err(Untrusted::OtherOwner { path: path.to_owned(), owner: metadata.uid() });
    }
    // Allow the user's primary group, because many systems use private groups with umask 002.
    let forbidden_group_bit = if metadata.gid() == reader.group { 0 } else { GROUP_WRITE_BIT };
    if metadata.mode() & (OTHERS_WRITE_BIT | forbidden_group_bit) != 0 {
        return Err(Untrusted::Writable { path: path.to_owned() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn files_that_others_could_write_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("bbq.toml");
        fs::write(&path, "").unwrap();
        let check_file = |mode, origin, user, group| {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let file = fs::metadata(&path).unwrap();
            let reader = ReadingUser { user: file.uid() + user, group: file.gid() + group };
            check_metadata(&path, &file, origin, reader).map_err(|error| error.to_string())
        };
        assert_eq!(check_file(0o600, FileOrigin::Found, 0, 0), Ok(()));
        assert_eq!(check_file(0o664, FileOrigin::Found, 0, 0), Ok(()), "the primary group may write");
        for (mode, group) in [(0o666, 0), (0o602, 0), (0o664, 1)] {
            for origin in [FileOrigin::Found, FileOrigin::Named] {
                let rejected = check_file(mode, origin, 0, group).unwrap_err();
                assert!(rejected.contains("bbq.toml") && rejected.contains("chmod go-w"), "{rejected}");
            }
        }
        assert_eq!(check_file(0o600, FileOrigin::Named, 1, 1), Ok(()), "a named file may have any owner");
        // Every user trusts files that root owns, and tests may run as root.
        if fs::metadata(&path).unwrap().uid() != 0 {
            assert!(check_file(0o600, FileOrigin::Found, 1, 1).unwrap_err().contains("another user"));
        }
    }
}
