//! Checks from the `broker.state_hashes` file that a replay reproduces the original state.
//!
//! Each run of a server appends a line per replayed entry, then a line per new entry. An entry that was not
//! durable at the kill is lost, and the next run reuses its index. So each run is compared with the earlier
//! ones, and hashes past its last replayed entry are discarded.

use std::collections::BTreeMap;
use std::path::Path;

/// The hashes from the runs so far.
#[derive(Debug, Default)]
pub struct StateHashes {
    /// The state hash after each surviving entry, by index.
    known: BTreeMap<u64, u64>,
    /// How many bytes of the file have been read.
    read: usize,
    /// How many replayed entries were compared.
    pub compared: u64,
}

impl StateHashes {
    /// Checks the lines of the latest run. `replayed` is the number of entries it replayed, or `None` if it
    /// was killed before logging that, in which case it has no new entries.
    pub fn read_run(&mut self, file: &Path, replayed: Option<usize>) -> Result<(), String> {
        // A server that was killed early has not created the file.
        let text = std::fs::read_to_string(file).unwrap_or_default();
        let run = &text[self.read..];
        // The kill may have truncated the last line.
        let complete = run.rfind('\n').map_or(0, |at| at + 1);
        let run = run[..complete].to_owned();
        self.read += complete;
        self.check_run(&run, replayed)
    }

    fn check_run(&mut self, run: &str, replayed: Option<usize>) -> Result<(), String> {
        let lines = run.lines().map(parse).collect::<Option<Vec<_>>>().ok_or("a line is not `index hash`")?;
        if let Some(gap) = lines.windows(2).find(|pair| pair[0].0 + 1 != pair[1].0) {
            return Err(format!("entry {} is followed by entry {}", gap[0].0, gap[1].0));
        }
        let (found, appended) = lines.split_at(replayed.unwrap_or(lines.len()).min(lines.len()));
        for &(index, hash) in found {
            match self.known.get(&index) {
                Some(&known) if known != hash => {
                    return Err(format!("entry {index} hashed to {known:016x}, on replay to {hash:016x}"));
                }
                Some(_) => self.compared += 1,
                // The server was killed between writing the entry and its line. This can only be the last
                // entry.
                None if self.known.range(index..).next().is_none() => _ = self.known.insert(index, hash),
                None => return Err(format!("entry {index} was replayed but never appended")),
            }
        }
        let Some(&(first_appended, _)) = appended.first() else {
            // Killed after the replay: it may have appended an entry without writing its line.
            if replayed.is_some_and(|count| count == found.len()) {
                let end = found.last().map_or(0, |(last, _)| last + 1);
                self.known.split_off(&end);
            }
            return Ok(());
        };
        if let Some((last, _)) = found.last().filter(|(last, _)| last + 1 != first_appended) {
            return Err(format!("after replaying up to {last}, entry {first_appended} was appended"));
        }
        self.known.split_off(&first_appended);
        self.known.extend(appended.iter().copied());
        Ok(())
    }
}

fn parse(line: &str) -> Option<(u64, u64)> {
    let (index, hash) = line.split_once(' ')?;
    Some((index.parse().ok()?, u64::from_str_radix(hash, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(runs: &[(&str, usize)]) -> Result<u64, String> {
        let mut hashes = StateHashes::default();
        for (run, replayed) in runs {
            hashes.check_run(run, Some(*replayed))?;
        }
        Ok(hashes.compared)
    }

    #[test]
    fn a_replay_must_give_the_same_hashes() {
        assert_eq!(after(&[("1 a\n2 b\n3 c\n", 0), ("2 b\n3 c\n4 d\n", 2)]), Ok(2));
        assert!(after(&[("1 a\n2 b\n3 c\n", 0), ("2 b\n3 d\n", 2)]).is_err());
        // Entries that were replayed before are compared again.
        assert!(after(&[("1 a\n2 b\n", 0), ("1 a\n2 b\n3 c\n", 2), ("2 d\n3 c\n", 2)]).is_err());
    }

    #[test]
    fn the_index_of_a_lost_entry_can_be_reused() {
        assert_eq!(after(&[("1 a\n2 b\n3 c\n", 0), ("2 b\n3 d\n", 1), ("3 d\n4 e\n", 1)]), Ok(2));
        assert_eq!(after(&[("1 a\n2 b\n3 c\n", 0), ("2 d\n", 0), ("2 d\n3 f\n", 1)]), Ok(1));
    }

    #[test]
    fn a_run_without_new_lines_may_have_appended_an_entry() {
        assert_eq!(after(&[("1 a\n2 b\n3 c\n", 0), ("2 b\n", 1), ("2 b\n3 d\n4 e\n", 2)]), Ok(2));
        assert_eq!(after(&[("1 a\n2 b\n", 0), ("", 0), ("2 d\n3 e\n", 1)]), Ok(0));
    }

    #[test]
    fn only_the_last_line_may_be_missing() {
        assert_eq!(after(&[("1 a\n", 0), ("1 a\n2 b\n3 c\n", 2), ("2 b\n3 c\n", 2)]), Ok(3));
        assert!(after(&[("1 a\n3 b\n", 0)]).is_err());
        assert!(after(&[("1 a\n2 b\n", 0), ("1 a\n3 b\n", 1)]).is_err());
    }
}
