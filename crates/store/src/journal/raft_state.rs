//! The persistent Raft state that is not in the log: the vote and the cluster configuration.
//!
//! Each is stored twice and the copies are overwritten alternately, so a torn write loses only the update in
//! progress. If both copies are corrupt the node must not run: it could vote twice in one term.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::encoding::Input;
use crate::env::{Disk, DiskFile};

pub(super) const VOTE_FILE: &str = "vote";
const SLOT_BYTES: usize = 4096;
const VOTE_BYTES: usize = 28;

/// Raft's `currentTerm` and `votedFor`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    pub term: u64,
    /// The node voted for in `term`, or 0 for none.
    pub node: u64,
}

/// The file `journal/vote`. It has two slots, 4 KiB apart; the valid one with the higher counter wins.
///
/// ```text
/// | write counter u64 | term u64 | node u64 | crc u32 |
/// ```
#[derive(Debug)]
pub struct VoteFile {
    file: Box<dyn DiskFile>,
    write_counter: u64,
    latest: Vote,
}

fn encode_vote(write_counter: u64, vote: Vote) -> [u8; VOTE_BYTES] {
    let mut bytes = [0; VOTE_BYTES];
    bytes[..24].copy_from_slice(&[write_counter, vote.term, vote.node].map(u64::to_be_bytes).concat());
    let crc = crc32fast::hash(&bytes[..24]);
    bytes[24..].copy_from_slice(&crc.to_be_bytes());
    bytes
}

fn decode_vote(slot: &[u8]) -> Option<(u64, Vote)> {
    let bytes: &[u8; VOTE_BYTES] = slot.first_chunk()?;
    let mut input = Input::new(bytes);
    let mut read_u64 = || input.u64().ok();
    let (write_counter, vote) = (read_u64()?, Vote { term: read_u64()?, node: read_u64()? });
    (encode_vote(write_counter, vote) == *bytes).then_some((write_counter, vote))
}

impl VoteFile {
    pub(super) fn open(disk: &dyn Disk, directory: &Path) -> io::Result<Self> {
        let path = directory.join(VOTE_FILE);
        let file_size = 2 * SLOT_BYTES;
        let bytes = match disk.read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(error),
        };
        if bytes.len() < file_size {
            // The file is new, or its creation was interrupted. Either way no vote was saved.
            let file = disk.create(&path)?;
            file.write_all_at(&vec![0; file_size], 0)?;
            file.sync_all()?;
            disk.sync_directory(directory)?;
            return Ok(Self { file, write_counter: 0, latest: Vote::default() });
        }
        let slots = || bytes.chunks(SLOT_BYTES);
        let latest = slots().filter_map(decode_vote).max_by_key(|(write_counter, _)| *write_counter);
        if latest.is_none() && slots().all(|slot| slot.iter().any(|&byte| byte != 0)) {
            let reason =
                format!("{} is damaged; this node must not vote and must rejoin the cluster", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        let (write_counter, latest) = latest.unwrap_or_default();
        Ok(Self { file: disk.open(&path)?, write_counter, latest })
    }

    /// The last saved vote, or zeros if there is none.
    #[must_use]
    pub fn latest(&self) -> Vote {
        self.latest
    }

    /// Saves a vote durably. No message that depends on it may be sent before this returns. Blocking.
    ///
    /// # Errors
    /// An I/O error is fatal: the node must stop.
    pub fn save(&mut self, vote: Vote) -> io::Result<()> {
        if vote == self.latest {
            return Ok(());
        }
        self.write_counter += 1;
        let slot_offset = if self.write_counter.is_multiple_of(2) {
            0
        } else {
            crate::journal::segment::position(SLOT_BYTES)
        };
        self.file.write_all_at(&encode_vote(self.write_counter, vote), slot_offset)?;
        self.file.sync_data()?;
        self.latest = vote;
        Ok(())
    }
}

pub(super) const CONFIG_FILES: [&str; 2] = ["charter-0", "charter-1"];

/// Stores the encoded cluster configuration, which is opaque to the store.
///
/// Writes alternate between the two `CONFIG_FILES`, so a torn write leaves the previous version intact. The
/// valid file with the higher counter wins.
///
/// ```text
/// | write counter u64 | configuration | crc u32 |
/// ```
#[derive(Debug)]
pub struct ClusterConfigFile {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    write_counter: u64,
}

/// Whether a cluster configuration exists, which means that this node belongs to a cluster.
pub(crate) fn has_cluster_config(disk: &dyn Disk, directory: &Path) -> io::Result<bool> {
    let files = disk.list(directory)?;
    Ok(files.iter().any(|file| CONFIG_FILES.iter().any(|name| file.ends_with(name))))
}

fn decode_config(bytes: Vec<u8>) -> Option<(u64, Bytes)> {
    let (rest, crc) = bytes.split_last_chunk::<4>()?;
    let write_counter =
        rest.first_chunk::<8>().filter(|_| crc32fast::hash(rest) == u32::from_be_bytes(*crc))?;
    let (write_counter, end) = (u64::from_be_bytes(*write_counter), rest.len());
    Some((write_counter, Bytes::from(bytes).slice(8..end)))
}

impl ClusterConfigFile {
    pub(super) fn open(disk: &Arc<dyn Disk>, directory: &Path) -> io::Result<(Self, Option<Bytes>)> {
        let mut latest = None;
        let mut damaged_files = 0;
        for name in CONFIG_FILES {
            match disk.read(&directory.join(name)) {
                Ok(bytes) => match decode_config(bytes) {
                    Some(decoded) => latest = latest.max(Some(decoded)),
                    None => damaged_files += 1,
                },
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        if latest.is_none() && damaged_files == CONFIG_FILES.len() {
            let reason = format!(
                "{} is damaged; this node must rejoin the cluster",
                directory.join(CONFIG_FILES[0]).display()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        let write_counter = latest.as_ref().map_or(0, |(write_counter, _)| *write_counter);
        let file = Self { disk: Arc::clone(disk), directory: directory.to_owned(), write_counter };
        Ok((file, latest.map(|(_, config)| config)))
    }

    /// Durably replaces the configuration. Blocking.
    ///
    /// # Errors
    /// An I/O error is fatal: the node must stop.
    pub fn write(&mut self, config: &[u8]) -> io::Result<()> {
        self.write_counter += 1;
        let path = self.directory.join(CONFIG_FILES[usize::from(self.write_counter % 2 == 1)]);
        let mut bytes = [&self.write_counter.to_be_bytes(), config].concat();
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
    fn torn_vote_write_leaves_the_previous_vote() {
        let directory = tempfile::tempdir().unwrap();
        let open = || VoteFile::open(&OsEnv, directory.path());
        assert_eq!(open().unwrap().latest(), Vote::default());
        let vote = |term| Vote { term, node: 7 };
        for term in 1..6 {
            let mut votes = open().unwrap();
            votes.save(vote(term)).unwrap();
            votes.save(vote(term)).unwrap();
            assert_eq!(open().unwrap().latest(), vote(term));
        }
        let path = directory.path().join(VOTE_FILE);
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[SLOT_BYTES + 9] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        assert_eq!(open().unwrap().latest(), vote(4), "the fifth was being written");
        bytes[9] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        assert!(open().unwrap_err().to_string().contains("must rejoin"));
    }

    #[test]
    fn torn_config_write_leaves_the_previous_config() {
        let directory = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(OsEnv);
        let open = || ClusterConfigFile::open(&disk, directory.path());
        assert_eq!(open().unwrap().1, None);
        for text in ["one", "two", "three"] {
            open().unwrap().0.write(text.as_bytes()).unwrap();
            assert_eq!(open().unwrap().1.unwrap(), text.as_bytes());
        }
        let newest = directory.path().join(CONFIG_FILES[1]);
        let bytes = std::fs::read(&newest).unwrap();
        std::fs::write(&newest, &bytes[..bytes.len() - 1]).unwrap();
        assert_eq!(open().unwrap().1.unwrap(), &b"two"[..]);
        std::fs::write(directory.path().join(CONFIG_FILES[0]), "").unwrap();
        assert!(open().unwrap_err().to_string().contains("must rejoin"));
    }
}
