//! A file on the simulated disk: its visible contents, and what a power cut could leave of them.
//!
//! Unsynced changes survive or not page by page, and sector by sector within the write that was interrupted.
//! A new size can survive without its data, which then reads as zeros.

use std::collections::HashMap;
use std::ops::Range;

use rand::RngExt as _;
use rand::rngs::StdRng;

/// The file system's unit of writeback.
const PAGE: usize = 4096;
/// The disk's unit of atomic writes.
const SECTOR: usize = 512;

/// A change that is not synced yet.
#[derive(Clone, Debug)]
enum Change {
    Write { at: usize, bytes: Vec<u8> },
    Resize(usize),
}

#[derive(Clone, Debug, Default)]
pub struct File {
    /// The contents that reads return.
    visible: Vec<u8>,
    /// The contents that are certain to survive a power cut.
    durable: Vec<u8>,
    /// The unsynced changes with their operation numbers, oldest first.
    pending: Vec<(u64, Change)>,
    /// A sync has failed, and none has succeeded since.
    sync_failed: bool,
}

impl File {
    /// A file whose contents are all durable.
    pub fn durable(bytes: Vec<u8>) -> Self {
        Self { visible: bytes.clone(), durable: bytes, ..Self::default() }
    }

    pub fn bytes(&self) -> &[u8] {
        &self.visible
    }

    pub fn write(&mut self, operation: u64, at: usize, bytes: &[u8]) {
        let change = Change::Write { at, bytes: bytes.to_vec() };
        change.apply(&mut self.visible);
        self.pending.push((operation, change));
    }

    pub fn resize(&mut self, operation: u64, size: usize) {
        let change = Change::Resize(size);
        change.apply(&mut self.visible);
        self.pending.push((operation, change));
    }

    /// Bytes written since the last sync.
    pub fn unsynced(&self) -> usize {
        let bytes = |(_, change): &(u64, Change)| match change {
            Change::Write { bytes, .. } => bytes.len(),
            Change::Resize(_) => 0,
        };
        self.pending.iter().map(bytes).sum()
    }

    /// Makes the changes up to `operation` durable.
    pub fn sync(&mut self, operation: u64) {
        let until = self.pending.partition_point(|(at, _)| *at <= operation);
        for (_, change) in self.pending.drain(..until) {
            change.apply(&mut self.durable);
        }
        if std::mem::take(&mut self.sync_failed) {
            let length = self.visible.len();
            self.visible.clone_from(&self.durable);
            self.visible.resize(length, 0);
            self.pending.iter().for_each(|(_, change)| change.apply(&mut self.visible));
        }
    }

    /// A failed fsync, as in Linux: the unsynced data stays visible but will never be written. After the next
    /// successful sync, uncached reads return the durable contents.
    pub fn fail_sync(&mut self) {
        self.pending.clear();
        self.sync_failed = true;
    }

    /// Possible contents after a power cut.
    pub fn after_power_cut(&self, rng: &mut StdRng) -> Vec<u8> {
        let count = self.pending.len();
        match rng.random_range(0..5) {
            0 => self.durable.clone(),
            1 => self.torn(rng, |_| count),
            2 => {
                let until = rng.random_range(0..=count);
                self.torn(rng, |_| until)
            }
            3 => {
                let until = rng.random_range(0..=count);
                self.torn(rng, |rng| if rng.random() { count } else { until })
            }
            _ => self.torn(rng, |rng| match rng.random_range(0..3) {
                0 => 0,
                1 => count,
                _ => rng.random_range(0..=count),
            }),
        }
    }

    /// For each page, keeps the first `until()` changes, and random sectors of the next one.
    fn torn(&self, rng: &mut StdRng, mut until: impl FnMut(&mut StdRng) -> usize) -> Vec<u8> {
        let reached = until(rng);
        let sizes = self.pending[..reached].iter().map(|(_, change)| match change {
            Change::Resize(size) => (*size, true),
            Change::Write { at, bytes } => (at + bytes.len(), false),
        });
        let size =
            sizes.fold(self.durable.len(), |size, (new, exact)| if exact { new } else { size.max(new) });
        let mut contents = self.durable.clone();
        let mut pages: HashMap<usize, usize> = HashMap::new();
        for (position, (_, change)) in self.pending.iter().enumerate() {
            match change {
                Change::Write { at, bytes } => {
                    let end = at + bytes.len();
                    contents.resize(contents.len().max(end), 0);
                    for part in split(*at..end, PAGE) {
                        let until = *pages.entry(part.start / PAGE).or_insert_with(|| until(rng));
                        for sector in split(part, SECTOR) {
                            if position < until || position == until && rng.random() {
                                contents[sector.clone()]
                                    .copy_from_slice(&bytes[sector.start - at..sector.end - at]);
                            }
                        }
                    }
                }
                Change::Resize(size) if *size < contents.len() => {
                    for part in split(*size..contents.len(), PAGE) {
                        let until = *pages.entry(part.start / PAGE).or_insert_with(|| until(rng));
                        if position < until {
                            contents[part].fill(0);
                        }
                    }
                }
                Change::Resize(_) => {}
            }
        }
        contents.resize(size, 0);
        contents
    }
}

impl Change {
    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Write { at, bytes: new } => {
                let end = at + new.len();
                set_len(bytes, bytes.len().max(end));
                bytes[*at..end].copy_from_slice(new);
            }
            Self::Resize(size) => set_len(bytes, *size),
        }
    }
}

/// Cuts `bytes` or appends zeros. In a debug build, `Vec::resize` fills byte by byte, which would limit the
/// disk's throughput.
fn set_len(bytes: &mut Vec<u8>, len: usize) {
    bytes.truncate(len);
    bytes.append(&mut vec![0; len - bytes.len()]);
}

/// Splits `range` at multiples of `unit`.
fn split(range: Range<usize>, unit: usize) -> impl Iterator<Item = Range<usize>> {
    let mut from = range.start;
    std::iter::from_fn(move || {
        let part = from..range.end.min((from / unit + 1) * unit);
        from = part.end;
        (!part.is_empty()).then_some(part)
    })
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    fn outcomes(file: &File) -> Vec<Vec<u8>> {
        (0..200).map(|seed| file.after_power_cut(&mut StdRng::seed_from_u64(seed))).collect()
    }

    #[test]
    fn synced_data_survives() {
        let mut file = File::default();
        file.write(1, 0, &[1; 10_000]);
        file.resize(2, 20_000);
        file.sync(2);
        file.write(3, 4096, &[2; 100]);
        for contents in outcomes(&file) {
            assert_eq!(contents.len(), 20_000);
            assert_eq!((&contents[..4096], &contents[4608..10_000]), (&[1; 4096][..], &[1; 5392][..]));
        }
    }

    #[test]
    fn unsynced_data_survives_wholly_partly_or_not_at_all() {
        let mut file = File::durable(vec![1; 8192]);
        file.write(1, 0, &[2; 12_288]);
        let contents = outcomes(&file);
        assert!(contents.contains(&vec![1; 8192]) && contents.contains(&vec![2; 12_288]));
        let torn = |contents: &Vec<u8>| contents[..512] != contents[512..1024];
        assert!(contents.iter().any(torn), "no page was ever torn");
        assert!(
            contents.iter().any(|contents| contents.len() == 12_288 && contents[9000] == 0),
            "no size ever survived without its data"
        );
    }

    #[test]
    fn a_later_sync_does_not_repair_a_failed_one() {
        let mut file = File::durable(vec![1; 10]);
        file.write(1, 0, &[2; 10]);
        file.fail_sync();
        assert_eq!(file.bytes(), [2; 10]);
        file.sync(9);
        assert_eq!(file.bytes(), [1; 10]);
        assert!(outcomes(&file).iter().all(|contents| contents == &[1; 10]));
    }
}
