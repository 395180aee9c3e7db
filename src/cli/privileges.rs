//! Lets root run an offline command as the owner of the data directory.
//!
//! The server can then open the files that the command creates, and a link in the directory cannot make the
//! command write where its owner may not. Asking for `sudo -u` instead would not do: a `DynamicUser` of systemd
//! exists only while the server runs.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use bbq_cli::output::print_stderr;
use bbq_os::files::shell_quote;
use bbq_os::platform;

/// Does nothing unless this process is root's and `directory` belongs to another user.
///
/// Root's permission to read stays only if the owner cannot reach `directory` or read `input`: `DynamicUser` puts
/// the data directory below one that only root may enter, and a backup is private.
pub(super) fn become_owner_of(directory: &Path, input: Option<&Path>) -> Result<()> {
    let Ok(metadata) = fs::metadata(directory) else { return Ok(()) };
    let uid = metadata.uid();
    let path = shell_quote(directory);
    if !rustix::process::geteuid().is_root() || !metadata.is_dir() || uid == 0 {
        return Ok(());
    }
    // sled opens its files by absolute paths.
    let has_access = || {
        std::path::absolute(directory).is_ok_and(|path| path.exists())
            && input.is_none_or(|input| input.is_file() && fs::File::open(input).is_ok())
    };
    platform::switch_user(uid, metadata.gid(), has_access).with_context(|| {
        format!("run this command as user {uid}, who owns {path}; root cannot switch to it")
    })?;
    print_stderr(format_args!("running as user {uid}, who owns {path}; all files in it must be that user's"));
    Ok(())
}
