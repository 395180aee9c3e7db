//! Decides which files to trust. A file that another user can write could send a caller, with its token, to another server.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Bits of a mode: others may write, and the group may.
const OTHERS: u32 = 0o002;
const GROUP: u32 = 0o020;

/// How a file came to be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileOrigin {
    /// Somebody named it, whoever it belongs to.
    Named,
    /// It was lying where one is looked for.
    Found,
}

/// Why a file is not believed.
#[derive(Debug, thiserror::Error)]
pub enum Untrusted {
    #[error(
        "{} belongs to another user (uid {owner}), and is not read unasked; name it if you trust that user, or work in another directory",
        .path.display()
    )]
    Foreign { path: PathBuf, owner: u32 },
    #[error(
        "{0} may be written by other users; look whether it is as it should be, then run `chmod go-w {0}`",
        .path.display()
    )]
    Writable { path: PathBuf },
}

#[derive(Clone, Copy, Debug)]
struct ReadingUser {
    user: u32,
    group: u32,
}

/// Refuses a file that others could have written. One that can't be looked at is for whoever reads it.
///
/// # Errors
/// Each names the file and the way out.
pub fn verify(path: &Path, chosen: FileOrigin) -> Result<(), Untrusted> {
    let Ok(file) = fs::metadata(path) else { return Ok(()) };
    let reader =
        ReadingUser { user: rustix::process::geteuid().as_raw(), group: rustix::process::getegid().as_raw() };
    judge(path, &file, chosen, reader)
}

fn judge(path: &Path, file: &Metadata, chosen: FileOrigin, reader: ReadingUser) -> Result<(), Untrusted> {
    // A pipe or a terminal is not kept, so its mode says nothing.
    if !file.is_file() {
        return Ok(());
    }
    if chosen == FileOrigin::Found && ![reader.user, 0].contains(&file.uid()) {
        return Err(Untrusted::Foreign { path: path.to_owned(), owner: file.uid() });
    }
    // Many systems give each user a group of its own, which may write what that user makes.
    let group = if file.gid() == reader.group { 0 } else { GROUP };
    if file.mode() & (OTHERS | group) != 0 {
        return Err(Untrusted::Writable { path: path.to_owned() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn only_what_nobody_else_could_write_is_believed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("bbq.toml");
        fs::write(&path, "").unwrap();
        let judged = |mode, chosen, user, group| {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let file = fs::metadata(&path).unwrap();
            let reader = ReadingUser { user: file.uid() + user, group: file.gid() + group };
            judge(&path, &file, chosen, reader).map_err(|error| error.to_string())
        };
        assert_eq!(judged(0o600, FileOrigin::Found, 0, 0), Ok(()));
        assert_eq!(judged(0o664, FileOrigin::Found, 0, 0), Ok(()), "a group of one's own");
        for (mode, group) in [(0o666, 0), (0o602, 0), (0o664, 1)] {
            for chosen in [FileOrigin::Found, FileOrigin::Named] {
                let refused = judged(mode, chosen, 0, group).unwrap_err();
                assert!(refused.contains("bbq.toml") && refused.contains("chmod go-w"), "{refused}");
            }
        }
        assert_eq!(judged(0o600, FileOrigin::Named, 1, 1), Ok(()), "whoever names it trusts its owner");
        // Every user trusts files that root owns, and tests may run as root.
        if fs::metadata(&path).unwrap().uid() != 0 {
            assert!(judged(0o600, FileOrigin::Found, 1, 1).unwrap_err().contains("another user"));
        }
    }
}
