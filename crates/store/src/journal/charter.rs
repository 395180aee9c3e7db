//! The charter of a cluster, beside the journal. What it says is for whoever writes it.
//!
//! Two files, `journal/charter-0` and `journal/charter-1`, written in turn, so that the power can't take both:
//!
//! | count: u64 | charter | crc: u32 |   big-endian

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::env::Disk;

pub(super) const FILES: [&str; 2] = ["charter-0", "charter-1"];

/// Where the charter is kept.
#[derive(Debug)]
pub struct ClusterConfigFile {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    count: u64,
}

/// Whether there is a charter: others may need this node's entries.
pub(crate) fn is_there(disk: &dyn Disk, directory: &Path) -> io::Result<bool> {
    let files = disk.list(directory)?;
    Ok(files.iter().any(|file| FILES.iter().any(|name| file.ends_with(name))))
}

fn decode(bytes: Vec<u8>) -> Option<(u64, Bytes)> {
    let (rest, crc) = bytes.split_last_chunk::<4>()?;
    let count = rest.first_chunk::<8>().filter(|_| crc32fast::hash(rest) == u32::from_be_bytes(*crc))?;
    let (count, end) = (u64::from_be_bytes(*count), rest.len());
    Some((count, Bytes::from(bytes).slice(8..end)))
}

impl ClusterConfigFile {
    pub(super) fn open(disk: &Arc<dyn Disk>, directory: &Path) -> io::Result<(Self, Option<Bytes>)> {
        let mut latest = None;
        let mut damaged = 0;
        for name in FILES {
            match disk.read(&directory.join(name)) {
                Ok(bytes) => match decode(bytes) {
                    Some(found) => latest = latest.max(Some(found)),
                    None => damaged += 1,
                },
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        if latest.is_none() && damaged == FILES.len() {
            let why =
                format!("{} is damaged: this node has to join anew", directory.join(FILES[0]).display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        let count = latest.as_ref().map_or(0, |(count, _)| *count);
        let file = Self { disk: Arc::clone(disk), directory: directory.to_owned(), count };
        Ok((file, latest.map(|(_, charter)| charter)))
    }

    /// Makes a charter last. Blocking.
    ///
    /// # Errors
    /// If the disk refuses. Then this node may not go on.
    pub fn write(&mut self, charter: &[u8]) -> io::Result<()> {
        self.count += 1;
        let path = self.directory.join(FILES[usize::from(self.count % 2 == 1)]);
        let mut bytes = [&self.count.to_be_bytes(), charter].concat();
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        self.disk.write(&path, &bytes)?;
        self.disk.open(&path)?.sync_all()?;
        self.disk.sync_directory(&self.directory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::OsEnv;

    #[test]
    fn the_latest_charter_is_kept_and_a_torn_one_leaves_the_one_before() {
        let directory = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(OsEnv);
        let open = || ClusterConfigFile::open(&disk, directory.path());
        assert_eq!(open().unwrap().1, None);
        for text in ["one", "two", "three"] {
            open().unwrap().0.write(text.as_bytes()).unwrap();
            assert_eq!(open().unwrap().1.unwrap(), text.as_bytes());
        }
        let newest = directory.path().join(FILES[1]);
        let bytes = std::fs::read(&newest).unwrap();
        std::fs::write(&newest, &bytes[..bytes.len() - 1]).unwrap();
        assert_eq!(open().unwrap().1.unwrap(), &b"two"[..]);
        std::fs::write(directory.path().join(FILES[0]), "").unwrap();
        assert!(open().unwrap_err().to_string().contains("join anew"));
    }
}
