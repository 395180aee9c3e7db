//! Votes: a node keeps whom it voted for. If it forgot that, it could vote twice, and then two nodes would lead.
//!
//! `journal/vote` has two places, 4 KiB apart, written in turn, so that the power can't take both:
//!
//! | count: u64 | term: u64 | node: u64 | crc: u32 |   big-endian

use std::io;
use std::path::Path;

use crate::codec::Input;
use crate::env::{Disk, DiskFile};

pub(super) const FILE: &str = "vote";
const PLACE_BYTES: usize = 4096;
const VOTE_BYTES: usize = 28;

/// A vote. Zeros stand for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    /// The latest election that this node knows of.
    pub term: u64,
    /// Whom it voted for, if it did.
    pub node: u64,
}

/// The votes of a node.
#[derive(Debug)]
pub struct VoteFile {
    file: Box<dyn DiskFile>,
    count: u64,
    latest: Vote,
}

fn encode(count: u64, vote: Vote) -> [u8; VOTE_BYTES] {
    let mut bytes = [0; VOTE_BYTES];
    bytes[..24].copy_from_slice(&[count, vote.term, vote.node].map(u64::to_be_bytes).concat());
    let crc = crc32fast::hash(&bytes[..24]);
    bytes[24..].copy_from_slice(&crc.to_be_bytes());
    bytes
}

fn decode(place: &[u8]) -> Option<(u64, Vote)> {
    let bytes: &[u8; VOTE_BYTES] = place.first_chunk()?;
    let mut input = Input::new(bytes);
    let mut number = || input.u64().ok();
    let (count, vote) = (number()?, Vote { term: number()?, node: number()? });
    (encode(count, vote) == *bytes).then_some((count, vote))
}

impl VoteFile {
    pub(super) fn open(disk: &dyn Disk, directory: &Path) -> io::Result<Self> {
        let path = directory.join(FILE);
        let whole = 2 * PLACE_BYTES;
        let bytes = match disk.read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(error),
        };
        if bytes.len() < whole {
            // Nobody voted before the file was whole.
            let file = disk.create(&path)?;
            file.write_all_at(&vec![0; whole], 0)?;
            file.sync_all()?;
            disk.sync_directory(directory)?;
            return Ok(Self { file, count: 0, latest: Vote::default() });
        }
        let places = || bytes.chunks(PLACE_BYTES);
        let latest = places().filter_map(decode).max_by_key(|(count, _)| *count);
        if latest.is_none() && places().all(|place| place.iter().any(|&byte| byte != 0)) {
            let why = format!("{} is damaged: this node must not vote, and has to join anew", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        let (count, latest) = latest.unwrap_or_default();
        Ok(Self { file: disk.open(&path)?, count, latest })
    }

    /// The latest.
    #[must_use]
    pub fn latest(&self) -> Vote {
        self.latest
    }

    /// Makes a vote last. Nobody may hear of it before this returns. Blocking.
    ///
    /// # Errors
    /// If the disk refuses. Then this node may not go on.
    pub fn save(&mut self, vote: Vote) -> io::Result<()> {
        if vote == self.latest {
            return Ok(());
        }
        self.count += 1;
        let place = if self.count.is_multiple_of(2) { 0 } else { super::segment::position(PLACE_BYTES) };
        self.file.write_all_at(&encode(self.count, vote), place)?;
        self.file.sync_data()?;
        self.latest = vote;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::OsEnv;

    #[test]
    fn the_latest_vote_is_kept_and_a_torn_one_leaves_the_one_before() {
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
        let path = directory.path().join(FILE);
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[PLACE_BYTES + 9] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        assert_eq!(open().unwrap().latest(), vote(4), "the fifth was being written");
        bytes[9] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        assert!(open().unwrap_err().to_string().contains("join anew"));
    }
}
