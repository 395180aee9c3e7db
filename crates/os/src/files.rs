//! Checks and creates the files that hold secrets or decide whom to trust, for the server and the CLI.
//!
//! A file that another user can write could send a client, with its token, to a malicious server, or make the
//! server accept that user's certificates.
//!
//! Invariant: a new file appears complete or not at all. Writes go to a fresh temporary file, never through a
//! symbolic link or into an existing file that another process may have open.

use std::ffi::OsString;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rustix::fs::StatVfsMountFlags;
use tempfile::NamedTempFile;

/// The mode of a file that only its owner may read and write.
pub const PRIVATE_MODE: u32 = 0o600;

const GROUP_AND_OTHER_BITS: u32 = 0o077;
const GROUP_WRITE_BIT: u32 = 0o020;
const OTHERS_READ_BIT: u32 = 0o004;
const OTHERS_WRITE_BIT: u32 = 0o002;

/// How a file was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The user specified the path, so the file may have any owner, unless anybody could have put it there.
    Explicit,
    /// The file was found at a default path, so it must belong to the user or to root.
    DefaultPath,
}

/// The kind of content in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// A configuration, a profile or certificates. The user's primary group may write it, because many
    /// systems use private groups with umask 002.
    Settings,
    /// A private key or a token. Only its owner may write it.
    Secret,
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
        "{} belongs to another user (uid {owner}), in a directory that every user can write; verify it, then \
         change its owner, or move it to a private directory",
        .path.display()
    )]
    Planted { path: PathBuf, owner: u32 },
    #[error(
        "{0} is writable by other users; verify its contents, then run `chmod go-w {0}`",
        shell_quote(.path)
    )]
    Writable { path: PathBuf },
}

/// The effective user and group IDs of the process that reads a file.
#[derive(Clone, Copy, Debug)]
struct User {
    uid: u32,
    gid: u32,
}

/// The owner and the mode of a file, link or directory.
#[derive(Clone, Copy, Debug)]
struct Inode {
    owner: User,
    mode: u32,
}

impl User {
    fn current() -> Self {
        Self { uid: rustix::process::geteuid().as_raw(), gid: rustix::process::getegid().as_raw() }
    }

    /// The rule for an explicit path is that of Linux's `fs.protected_regular` and `fs.protected_symlinks`.
    fn check_owner(
        self,
        path: &Path,
        origin: Origin,
        owner: u32,
        directory: Option<Inode>,
    ) -> Result<(), UntrustedFile> {
        let allows_planting =
            |directory: Inode| directory.mode & OTHERS_WRITE_BIT != 0 && directory.owner.uid != owner;
        if [self.uid, 0].contains(&owner) {
            Ok(())
        } else if origin == Origin::DefaultPath {
            Err(UntrustedFile::OtherOwner { path: path.to_owned(), owner })
        } else if directory.is_some_and(allows_planting) {
            // The directory is world-writable, like /tmp, and does not belong to the file's owner.
            Err(UntrustedFile::Planted { path: path.to_owned(), owner })
        } else {
            Ok(())
        }
    }

    fn check_mode(self, path: &Path, content: Content, file: Inode) -> Result<(), UntrustedFile> {
        let may_group_write = content == Content::Settings && file.owner.gid == self.gid;
        if file.mode & (OTHERS_WRITE_BIT | if may_group_write { 0 } else { GROUP_WRITE_BIT }) != 0 {
            return Err(UntrustedFile::Writable { path: path.to_owned() });
        }
        Ok(())
    }
}

impl From<Metadata> for Inode {
    fn from(metadata: Metadata) -> Self {
        Self { owner: User { uid: metadata.uid(), gid: metadata.gid() }, mode: metadata.mode() }
    }
}

/// Checks `path` before it is opened. A missing or inaccessible file passes, because opening it reports a
/// clearer error. Blocks.
///
/// # Errors
/// If another user could have written the file, or the symbolic link to it.
pub fn verify(path: &Path, origin: Origin, content: Content) -> Result<(), UntrustedFile> {
    let user = User::current();
    for entry in [Some(path.to_owned()), fs::canonicalize(path).ok()].into_iter().flatten() {
        if let Ok(metadata) = fs::symlink_metadata(&entry) {
            let directory = fs::metadata(directory_of(&entry)).ok().map(Inode::from);
            user.check_owner(&entry, origin, metadata.uid(), directory)?;
        }
    }
    // The mode of a pipe or terminal says nothing about who wrote the data.
    regular_file(path).map_or(Ok(()), |file| user.check_mode(path, content, file))
}

/// Logs a warning if every user can read the secret in `path`, and this user could change that. Secrets that
/// an orchestrator mounts are read-only, and have mode 0644 by default. Blocks.
pub fn warn_if_readable(path: &Path) {
    let is_exposed = |file: Inode| file.mode & OTHERS_READ_BIT != 0 && file.owner.uid == User::current().uid;
    if regular_file(path).is_some_and(is_exposed)
        && rustix::fs::statvfs(path).is_ok_and(|mount| !mount.f_flag.contains(StatVfsMountFlags::RDONLY))
    {
        tracing::warn!(
            "{0} holds a secret, and other users can read it; run `chmod 600 {0}`",
            shell_quote(path)
        );
    }
}

/// For a file that the server has created: removes access for everyone but its owner, and logs a warning if
/// others had any. Blocks.
///
/// # Errors
/// If the file is not the server's own, or its mode cannot be changed.
pub fn restrict_to_owner(path: &Path) -> anyhow::Result<()> {
    if let Err(error @ UntrustedFile::Planted { .. }) = verify(path, Origin::Explicit, Content::Secret) {
        return Err(error.into());
    }
    let mode = regular_file(path).map_or(0, |file| file.mode & 0o777);
    if mode & GROUP_AND_OTHER_BITS == 0 {
        return Ok(());
    }
    let shown_path = shell_quote(path);
    let result = fs::set_permissions(path, Permissions::from_mode(mode & !GROUP_AND_OTHER_BITS));
    result.with_context(|| {
        format!("other users can access {shown_path}, which holds secrets; run `chmod 600 {shown_path}`")
    })?;
    let read_or_written = if mode & (GROUP_WRITE_BIT | OTHERS_WRITE_BIT) == 0 { "read" } else { "written" };
    tracing::warn!(
        file = %path.display(),
        mode = format!("{mode:o}"),
        "other users could have {read_or_written} this file, so its mode was restricted; if you do not \
         trust them, review `bbq token list` and replace the tokens"
    );
    Ok(())
}

/// Before a secret is printed: if standard output is an empty file, such as the shell creates for `> FILE`,
/// makes it private. Does nothing if that is not possible.
pub fn restrict_new_stdout() {
    if let Ok(file) = io::stdout().as_fd().try_clone_to_owned().map(File::from)
        && file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() == 0)
    {
        _ = file.set_permissions(Permissions::from_mode(PRIVATE_MODE));
    }
}

/// Formats `path` for a command that the user is to paste into a shell.
#[must_use]
pub fn shell_quote(path: &Path) -> String {
    let text = path.to_string_lossy();
    // Only a NUL byte cannot be quoted, and no file has one in its name.
    shlex::try_quote(&text).unwrap_or_default().into_owned()
}

fn regular_file(path: &Path) -> Option<Inode> {
    fs::metadata(path).ok().filter(Metadata::is_file).map(Inode::from)
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Creates or replaces `path`, atomically and durably. `mode` is subject to the umask. Blocks.
///
/// # Errors
/// If the directory cannot be written.
pub fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let mut partial = PartialFile::create(path, mode)?;
    partial.file().write_all(bytes)?;
    partial.file().sync_all()?;
    partial.temporary.persist(path)?;
    File::open(directory_of(path))?.sync_all()
}

/// A file that is being written, as `NAME.RANDOM.partial` beside its destination. Dropping it removes it.
#[derive(Debug)]
pub struct PartialFile {
    temporary: NamedTempFile,
    destination: PathBuf,
}

impl PartialFile {
    /// `mode` is subject to the umask. Blocks.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub fn create(destination: &Path, mode: u32) -> io::Result<Self> {
        let mut prefix = OsString::from(destination.file_name().ok_or(io::ErrorKind::InvalidFilename)?);
        prefix.push(".");
        let temporary = tempfile::Builder::new()
            .prefix(&prefix)
            .suffix(".partial")
            .permissions(Permissions::from_mode(mode))
            .tempfile_in(directory_of(destination))?;
        Ok(Self { temporary, destination: destination.to_owned() })
    }

    pub fn file(&mut self) -> &mut File {
        self.temporary.as_file_mut()
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        self.temporary.path()
    }

    /// Durably gives the file, which the caller has synced, its final name. Blocks.
    ///
    /// # Errors
    /// If that name is taken.
    pub fn persist_new(self) -> io::Result<()> {
        let Self { temporary, destination } = self;
        match temporary.persist_noclobber(&destination) {
            Ok(_) => {}
            // Some file systems have neither RENAME_NOREPLACE nor hard links.
            Err(failed) if fs::symlink_metadata(&destination).is_err() => {
                failed.file.persist(&destination)?;
            }
            Err(failed) => return Err(failed.error),
        }
        File::open(directory_of(&destination))?.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const ME: User = User { uid: 1000, gid: 1000 };

    #[test]
    fn files_that_others_could_write_are_rejected() {
        let check = |mode, gid, content| {
            ME.check_mode(Path::new("file"), content, Inode { owner: User { gid, ..ME }, mode })
        };
        for content in [Content::Settings, Content::Secret] {
            // Kubernetes mounts a secret as 0644 or 0440, and systemd a credential as 0400 or 0440.
            for mode in [0o600, 0o644, 0o440, 0o400] {
                check(mode, 0, content).unwrap();
            }
            for (mode, gid) in [(0o666, ME.gid), (0o602, ME.gid), (0o664, 1)] {
                let error = check(mode, gid, content).unwrap_err().to_string();
                assert!(error.contains("chmod go-w file"), "{error}");
            }
        }
        check(0o664, ME.gid, Content::Settings).expect("the primary group may write");
        check(0o660, ME.gid, Content::Secret).unwrap_err();
    }

    #[test]
    fn the_file_of_another_user_must_be_named_and_in_a_directory_that_is_not_open_to_all() {
        let is_trusted = |origin, owner, (uid, mode)| {
            let directory = Inode { owner: User { uid, gid: 0 }, mode };
            ME.check_owner(Path::new("file"), origin, owner, Some(directory)).is_ok()
        };
        let shared = (0, 0o1777);
        let closed = (0, 0o755);
        for origin in [Origin::Explicit, Origin::DefaultPath] {
            assert!(is_trusted(origin, ME.uid, shared));
            assert!(is_trusted(origin, 0, shared), "like a Kubernetes secret");
            assert!(!is_trusted(origin, 7, shared));
        }
        assert!(is_trusted(Origin::Explicit, 7, closed) && is_trusted(Origin::Explicit, 7, (7, 0o777)));
        assert!(!is_trusted(Origin::DefaultPath, 7, closed));
    }

    #[test]
    fn the_target_of_a_link_is_checked() {
        let directory = tempfile::tempdir().unwrap();
        let [link, target] = ["link", "target"].map(|name| directory.path().join(name));
        replace(&target, b"", PRIVATE_MODE).unwrap();
        symlink("target", &link).unwrap();
        verify(&link, Origin::DefaultPath, Content::Secret).unwrap();
        fs::set_permissions(&target, Permissions::from_mode(0o606)).unwrap();
        verify(&link, Origin::Explicit, Content::Settings).unwrap_err();
    }

    #[test]
    fn a_new_file_is_private_and_never_written_through_a_link() {
        let directory = tempfile::tempdir().unwrap();
        let [path, victim] = ["file", "victim"].map(|name| directory.path().join(name));
        fs::write(&victim, "intact").unwrap();
        let partial = PartialFile::create(&path, PRIVATE_MODE).unwrap();
        symlink(&victim, &path).unwrap();
        assert_eq!(partial.persist_new().unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        replace(&path, b"secret", PRIVATE_MODE).unwrap();
        assert_eq!([&path, &victim].map(|file| fs::read_to_string(file).unwrap()), ["secret", "intact"]);
        assert_eq!(fs::symlink_metadata(&path).unwrap().mode() & 0o777, PRIVATE_MODE);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2, "no partial file is left");
    }
}
