//! Lists, copies and damages the files of a data directory. docs/internals/format.md describes their layout.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use rand::RngExt as _;
use rand::rngs::StdRng;

const SEGMENT_HEADER_BYTES: usize = 60;
/// A record's `length` and `crc`, which `length` does not count.
const RECORD_PREFIX_BYTES: usize = 8;
const RECORD_HEADER_BYTES: usize = 32;
/// Where a segment's header has the salt of its records' checksums.
const SALT: Range<usize> = 32..40;

/// The kinds of damage to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// One bit changes, in a byte that is not padding.
    Flipped,
    /// The file ends within its content.
    Cut,
    Missing,
    /// An earlier version takes its place.
    Older,
}

impl Damage {
    pub const ALL: [Self; 4] = [Self::Flipped, Self::Cut, Self::Missing, Self::Older];

    /// Whether this damage would change `path`, a file or a directory whose earlier version is `older`.
    pub fn applies_to(self, path: &Path, older: Option<&Path>) -> bool {
        match self {
            Self::Flipped | Self::Cut => path.is_file() && fs::metadata(path).unwrap().len() > 0,
            Self::Missing => true,
            Self::Older => older.is_some_and(|older| older.exists() && !are_equal(path, older)),
        }
    }

    /// Damages `path`, and returns a description.
    pub fn apply(self, path: &Path, older: Option<&Path>, rng: &mut StdRng) -> String {
        match self {
            Self::Flipped => {
                let offset = offset_in_content(path, rng);
                flip(path, offset);
                format!("flipped at {offset}")
            }
            Self::Cut => {
                let offset = offset_in_content(path, rng);
                cut(path, offset);
                format!("cut at {offset}")
            }
            Self::Missing => {
                remove(path);
                "missing".to_owned()
            }
            Self::Older => {
                copy(older.expect("an earlier version"), path);
                "older".to_owned()
            }
        }
    }
}

/// The offset of a random byte that is not zero, or of any byte if all are.
fn offset_in_content(path: &Path, rng: &mut StdRng) -> usize {
    let bytes = fs::read(path).unwrap();
    // Files are preallocated, and mostly zeros.
    let pages = bytes.chunks(4096).enumerate().filter(|(_, page)| *page != &[0; 4096][..page.len()]);
    let pages: Vec<_> = pages.collect();
    if pages.is_empty() {
        return rng.random_range(0..bytes.len());
    }
    let (number, page) = pages[rng.random_range(0..pages.len())];
    let content: Vec<_> = (0..page.len()).filter(|&at| page[at] != 0).collect();
    number * 4096 + content[rng.random_range(0..content.len())]
}

/// All files and directories below `directory`, relative to it and sorted.
pub fn list(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    // A running node may remove a directory meanwhile.
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = PathBuf::from(entry.file_name());
        if entry.path().is_dir() {
            found.extend(list(&entry.path()).into_iter().map(|below| name.join(below)));
        }
        found.push(name);
    }
    found.sort();
    found
}

/// The entries of `directory` whose names match `pattern`, which has one `*`. Sorted.
pub fn matching(directory: &Path, pattern: &str) -> Vec<PathBuf> {
    let (prefix, suffix) = pattern.split_once('*').expect("a pattern has a *");
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let matches = |name: &str| name.starts_with(prefix) && name.ends_with(suffix);
    let entries = entries.filter(|entry| entry.file_name().to_str().is_some_and(matches));
    let mut found: Vec<_> = entries.map(|entry| entry.path()).collect();
    found.sort();
    found
}

/// Replaces `to` with a copy of `from`, a file or a directory.
pub fn copy(from: &Path, to: &Path) {
    remove(to);
    let status = Command::new("cp").arg("-a").args([from, to]).status().unwrap();
    assert!(status.success(), "cannot copy {} to {}", from.display(), to.display());
}

/// Removes a file or a directory, if it exists.
pub fn remove(path: &Path) {
    if path.is_dir() {
        fs::remove_dir_all(path).unwrap();
    } else if path.exists() {
        fs::remove_file(path).unwrap();
    }
}

fn are_equal(one: &Path, other: &Path) -> bool {
    if one.is_dir() {
        let names = list(one);
        return names == list(other)
            && names.iter().all(|name| are_equal(&one.join(name), &other.join(name)));
    }
    fs::read(one).unwrap() == fs::read(other).unwrap()
}

/// Flips one bit in place, so that a running node sees it too.
pub fn flip(path: &Path, offset: usize) {
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset as u64).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset as u64).unwrap();
}

pub fn cut(path: &Path, length: usize) {
    fs::File::options().write(true).open(path).unwrap().set_len(length as u64).unwrap();
}

/// The file below `directory` that contains `content`, and the offset there.
pub fn find(directory: &Path, content: &[u8]) -> Option<(PathBuf, usize)> {
    list(directory).into_iter().map(|name| directory.join(name)).find_map(|path| {
        let offset = memchr::memmem::find(&fs::read(&path).ok()?, content)?;
        Some((path, offset))
    })
}

/// How much of a blob file's value is damaged.
#[derive(Clone, Copy, Debug)]
pub enum Extent {
    /// One bit, which the value's parity corrects.
    Bit,
    /// The sector of 4 KiB in which the content begins, which the file's parity corrects.
    Sector,
    /// A run of the content, and the file's parity. Only a peer's copy repairs that.
    BeyondParity,
}

/// Damages the file below `directory` that has `content`, from there on. Returns that file.
pub fn damage_content(directory: &Path, content: &[u8], extent: Extent) -> Option<PathBuf> {
    let (path, offset) = find(directory, content)?;
    // A running node may have removed the file meanwhile.
    let file = fs::File::options().write(true).open(&path).ok()?;
    let write = |bytes: &[u8], offset: usize| file.write_all_at(bytes, offset as u64).unwrap();
    let length = usize::try_from(file.metadata().unwrap().len()).unwrap();
    match extent {
        Extent::Bit => write(&[content[0] ^ 1], offset),
        Extent::Sector => write(&vec![0; 4096.min(length / 2)], offset - offset % 4096),
        Extent::BeyondParity => {
            write(&[!content[0]; 600], offset);
            let stripe_bytes = (length / 2).min(32 << 10);
            write(&vec![0x55; stripe_bytes], length - stripe_bytes);
        }
    }
    Some(path)
}

/// The last journal segment in `data` that has records, and their byte ranges.
pub fn last_records(data: &Path) -> (PathBuf, Vec<Range<usize>>) {
    let mut segments = matching(&data.join("journal"), "*.seg");
    // Segments are created in the order of their generation, then of their first index.
    segments.sort_by_key(|path| {
        let (_, generation) = path.file_stem().unwrap().to_str().unwrap().split_once('-').unwrap();
        generation.parse::<u32>().unwrap()
    });
    let with_records = |path: PathBuf| {
        let records = records(&fs::read(&path).unwrap());
        (!records.is_empty()).then_some((path, records))
    };
    segments.into_iter().rev().find_map(with_records).expect("the journal has a record")
}

fn records(segment: &[u8]) -> Vec<Range<usize>> {
    let record_at = |start: usize| {
        let length = u32::from_be_bytes(*segment.get(start..)?.first_chunk()?) as usize;
        let end = start + RECORD_PREFIX_BYTES + length;
        (length > 0 && end <= segment.len()).then_some(start..end)
    };
    std::iter::successors(record_at(SEGMENT_HEADER_BYTES), |last| record_at(last.end)).collect()
}

/// Replaces each entry in the journal's last segment for which `rewrite` returns another of the same length, and
/// gives it a valid checksum. Returns how many it has replaced.
pub fn rewrite_entries(data: &Path, rewrite: impl Fn(&[u8]) -> Option<Vec<u8>>) -> usize {
    let (path, ranges) = last_records(data);
    let segment = fs::read(&path).unwrap();
    let file = fs::File::options().write(true).open(path).unwrap();
    let mut count = 0;
    for range in ranges {
        let mut record = segment[range.clone()].to_vec();
        let Some(payload) = rewrite(&record[RECORD_HEADER_BYTES..]) else { continue };
        record[RECORD_HEADER_BYTES..].copy_from_slice(&payload);
        let crc = crc32fast::hash(&[&segment[SALT], &record[..4], &record[RECORD_PREFIX_BYTES..]].concat());
        record[4..RECORD_PREFIX_BYTES].copy_from_slice(&crc.to_be_bytes());
        file.write_all_at(&record, range.start as u64).unwrap();
        count += 1;
    }
    count
}

/// Flips a bit in the journal's last record.
pub fn flip_last_record(data: &Path) {
    let (path, records) = last_records(data);
    flip(&path, records.last().unwrap().end - 1);
}

/// Leaves the start of a record after the journal's last one, as a crash during a write does.
pub fn tear_next_record(data: &Path) {
    let (path, records) = last_records(data);
    let start = [&1000_u32.to_be_bytes()[..], &[0xab; 60]].concat();
    let file = fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&start, records.last().unwrap().end as u64).unwrap();
}

/// Cuts off up to `count` records, so that the journal's last segment ends after a complete record.
pub fn cut_last_records(data: &Path, count: usize) {
    let (path, records) = last_records(data);
    cut(&path, records[records.len().saturating_sub(count)].start);
}
