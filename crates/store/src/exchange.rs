//! The names of the files of journal and state while others take their place, and what a stop may leave of that.

use std::fs;
use std::path::{Path, PathBuf};

use super::OpenError;
use super::env::Disk;
use super::error::Context;

pub(super) fn places(root: &Path) -> [PathBuf; 3] {
    ["state", "state.next", "state.old"].map(|name| root.join(name))
}

/// Whether a stop left the state files under another name, from which `resume` brings them back.
pub(super) fn is_between_names(root: &Path) -> bool {
    let [state, _, old] = places(root);
    !state.is_dir() && old.is_dir()
}

/// Says that journal and state of another node, which lie beside this one's, are whole and take their place.
const INSTALL: &str = "install";
const INSTALLED: [&str; 3] = ["journal", "state", "bodies"];

/// Where journal and state of another node are built.
pub(super) fn install_places(root: &Path) -> [PathBuf; 3] {
    INSTALLED.map(|name| root.join(format!("{name}.{INSTALL}")))
}

/// Lets what lies in these places take that of this node's own, however often it is stopped.
pub(super) fn install(disk: &dyn Disk, root: &Path) -> Result<(), OpenError> {
    let whole = root.join(INSTALL);
    fs::File::create(&whole).and_then(|file| file.sync_all()).context("create", &whole)?;
    disk.sync_directory(root).context("fsync directory", root)?;
    resume_install(disk, root)
}

/// Removes what an earlier try built there.
pub(super) fn clear_install(disk: &dyn Disk, root: &Path) -> Result<(), OpenError> {
    for place in install_places(root).iter().filter(|place| place.is_dir()) {
        fs::remove_dir_all(place).context("remove", place)?;
    }
    disk.sync_directory(root).context("fsync directory", root)
}

fn resume_install(disk: &dyn Disk, root: &Path) -> Result<(), OpenError> {
    let whole = root.join(INSTALL);
    let is_whole = whole.exists();
    for (name, new) in INSTALLED.iter().zip(install_places(root)).filter(|(_, new)| new.is_dir()) {
        let old = if is_whole { root.join(name) } else { new.clone() };
        if old.is_dir() {
            fs::remove_dir_all(&old).context("remove", &old)?;
        }
        if is_whole {
            rename(disk, root, &new, &old)?;
        }
    }
    if is_whole {
        fs::remove_file(&whole).context("remove", &whole)?;
        disk.sync_directory(root).context("fsync directory", root)?;
    }
    Ok(())
}

/// Puts in order what a stop left of a compaction, or of an installation.
pub(super) fn resume(disk: &dyn Disk, root: &Path) -> Result<(), OpenError> {
    resume_install(disk, root)?;
    let [state, next, old] = places(root);
    if is_between_names(root) {
        rename(disk, root, if next.is_dir() { &next } else { &old }, &state)?;
    }
    if state.is_dir() {
        for left in [next, old] {
            if left.is_dir() {
                fs::remove_dir_all(&left).context("remove", &left)?;
            }
        }
    }
    Ok(())
}

pub(super) fn rename(disk: &dyn Disk, root: &Path, from: &Path, to: &Path) -> Result<(), OpenError> {
    fs::rename(from, to).context("rename", from)?;
    disk.sync_directory(root).context("fsync directory", root)
}
