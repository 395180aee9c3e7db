//! The file `upgrade`, which carries the countdown to the next cluster version across restarts. It exists only while
//! a rise is pending, and is one line:
//!
//! ```text
//! version <number> elapsed-ms <number> epoch <number> xxh3 <checksum of the preceding fields, in hexadecimal>
//! ```
//!
//! Older binaries ignore it. A file that is missing, damaged or outdated can only delay the rise, so nothing waits
//! for a write, and no error is fatal.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bbq_os::files::{self, PRIVATE_MODE};
use bbq_raft::{Countdown, SavedCountdown};
use bbq_types::{ClusterVersion, Epoch, Millis};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use xxhash_rust::xxh3::xxh3_64;

const FILE_NAME: &str = "upgrade";

/// The countdown in the data directory, if it has a valid one. Blocks.
pub(super) fn load(directory: &Path) -> Option<SavedCountdown> {
    decode(&std::fs::read_to_string(directory.join(FILE_NAME)).ok()?)
}

/// Keeps the file equal to `countdown`, until its node stops.
pub(super) async fn save_changes(directory: PathBuf, mut countdown: watch::Receiver<Option<SavedCountdown>>) {
    let mut has_failed = false;
    loop {
        let current = *countdown.borrow_and_update();
        let path = directory.join(FILE_NAME);
        let Ok(result) = spawn_blocking(move || save(&path, current)).await else { return };
        if let Err(error) = &result
            && !has_failed
        {
            tracing::warn!(%error, "cannot save the countdown to the next cluster version; a restart may repeat it");
        }
        has_failed = result.is_err();
        if countdown.changed().await.is_err() {
            return;
        }
    }
}

fn save(path: &Path, countdown: Option<SavedCountdown>) -> io::Result<()> {
    match countdown {
        Some(countdown) => files::replace(path, encode(countdown).as_bytes(), PRIVATE_MODE),
        None => match std::fs::remove_file(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result,
        },
    }
}

fn encode(SavedCountdown { countdown, epoch }: SavedCountdown) -> String {
    let fields =
        format!("version {} elapsed-ms {} epoch {}", countdown.version, countdown.elapsed.0, epoch.0);
    format!("{fields} xxh3 {:016x}\n", xxh3_64(fields.as_bytes()))
}

fn decode(line: &str) -> Option<SavedCountdown> {
    let words: Vec<_> = line.split(' ').collect();
    let ["version", version, "elapsed-ms", elapsed, "epoch", epoch, ..] = words[..] else { return None };
    let countdown =
        Countdown { version: ClusterVersion(version.parse().ok()?), elapsed: Millis(elapsed.parse().ok()?) };
    let saved = SavedCountdown { countdown, epoch: Epoch(epoch.parse().ok()?) };
    (encode(saved) == line).then_some(saved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_keeps_its_layout_and_no_flipped_bit_is_believed() {
        let countdown = Countdown { version: ClusterVersion(20), elapsed: Millis(60_000) };
        let saved = SavedCountdown { countdown, epoch: Epoch(7) };
        let line = "version 20 elapsed-ms 60000 epoch 7 xxh3 350efb6ed90f9ad9\n";
        assert_eq!((encode(saved).as_str(), decode(line)), (line, Some(saved)));
        for bit in 0..8 * line.len() {
            let mut bytes = line.as_bytes().to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&String::from_utf8_lossy(&bytes)), None);
        }
    }
}
