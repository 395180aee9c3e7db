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
    /// The user specified the path, so the file may have any owner.
    Explicit,
    /// The file was found at a default path, so it must belong to the user or to root.
    DefaultPath,
}

/// The reason a file is not trusted.
#[derive(Debug, thiserror::Error)]
pub enum UntrustedFile {
    #[error(
        "{} belongs to another user (uid {owner}); pass its path explicitly if you trust that user, or \
         work in another directory",
        .path.display()
    )]
    OtherOwner { path: PathBuf, owner: u32 },
    #[error(
        "{0} is writable by other users; verify its contents, then run `chmod go-w {0}`",
        .path.display()
    )]
    Writable { path: PathBuf },
}

/// The effective user and group IDs of the process that reads the file.
#[derive(Clone, Copy, Debug)]
struct ReadingUser {
    uid: u32,
    gid: u32,
}

/// Checks `path`. A missing or inaccessible file passes, because the later read reports a clearer error.
///
/// # Errors
/// If another user could have written the file.
pub fn verify(path: &Path, origin: FileOrigin) -> Result<(), UntrustedFile> {
    let Ok(metadata) = fs::metadata(path) else { return Ok(()) };
    let reader =
        ReadingUser { uid: rustix::process::geteuid().as_raw(), gid: rustix::process::getegid().as_raw() };
    check_metadata(path, &metadata, origin, reader)
}

fn check_metadata(
    path: &Path,
    metadata: &Metadata,
    origin: FileOrigin,
    reader: ReadingUser,
) -> Result<(), UntrustedFile> {
    // The mode of a pipe or terminal says nothing about who wrote the data.
    if !metadata.is_file() {
        return Ok(());
    }
    if origin == FileOrigin::DefaultPath && ![reader.uid, 0].contains(&metadata.uid()) {
        return Err(UntrustedFile::OtherOwner { path: path.to_owned(), owner: metadata.uid() });
    }
    // Allow the user's primary group, because many systems use private groups with umask 002.
    let forbidden_group_bit = if metadata.gid() == reader.gid { 0 } else { GROUP_WRITE_BIT };
    if metadata.mode() & (OTHERS_WRITE_BIT | forbidden_group_bit) != 0 {
        return Err(UntrustedFile::Writable { path: path.to_owned() });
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
        let check_file = |mode, origin, uid_offset, gid_offset| {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let file = fs::metadata(&path).unwrap();
            let reader = ReadingUser { uid: file.uid() + uid_offset, gid: file.gid() + gid_offset };
            check_metadata(&path, &file, origin, reader).map_err(|error| error.to_string())
        };
        assert_eq!(check_file(0o600, FileOrigin::DefaultPath, 0, 0), Ok(()));
        assert_eq!(check_file(0o664, FileOrigin::DefaultPath, 0, 0), Ok(()), "the primary group may write");
        for (mode, gid_offset) in [(0o666, 0), (0o602, 0), (0o664, 1)] {
            for origin in [FileOrigin::DefaultPath, FileOrigin::Explicit] {
                let rejected = check_file(mode, origin, 0, gid_offset).unwrap_err();
                assert!(rejected.contains("bbq.toml") && rejected.contains("chmod go-w"), "{rejected}");
            }
        }
        assert_eq!(
            check_file(0o600, FileOrigin::Explicit, 1, 1),
            Ok(()),
            "an explicit file may have any owner"
        );
        // Every user trusts files that root owns, and tests may run as root.
        if fs::metadata(&path).unwrap().uid() != 0 {
            assert!(check_file(0o600, FileOrigin::DefaultPath, 1, 1).unwrap_err().contains("another user"));
        }
    }
}
