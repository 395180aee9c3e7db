//! Checks that no logged command changes its meaning, which would make nodes of two releases diverge.
//!
//! `journals/N.bin` holds log entries that a binary of cluster version N wrote, each with a checksum of the state
//! after it. The file is a list of [`History`] in postcard, compressed as one LZ4 block with its size in front.
//! `make journal` records the file of the newest version.
//!
//! Invariant: a committed file never changes, and neither does what `replay` feeds to its checksums.

mod builder;
mod cases;
pub(crate) mod record;
mod replay;
mod walks;

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use bbq_engine::{Effects, Engine};
use bbq_types::{ClusterVersion, Command, QueueId, RETAINED_BYTES_MAX};
use serde::de::{Error as _, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use self::replay::{Replay, decode};

const REMEDY: &str = "Within a cluster version, a logged command must keep its encoding and its meaning, bugs \
    included, and a stored record its bytes. Let `apply` branch on a new cluster version for the new behaviour; see \
    CONTRIBUTING.md. Never record a committed journal again.";
const FAILURES_SHOWN_MAX: usize = 5;

/// The log of one installation, from its first entry.
#[derive(Serialize, Deserialize)]
struct History {
    name: String,
    entries: Vec<Vec<u8>>,
    /// One for each entry.
    checksums: Vec<u32>,
}

impl History {
    /// Takes the states that this binary reaches as the expected ones.
    fn new(name: String, entries: Vec<Vec<u8>>) -> Self {
        let mut replay = Replay::default();
        let checksums = entries.iter().map(|payload| replay.apply(decode(payload).unwrap())).collect();
        Self { name, entries, checksums }
    }

    /// Replays up to the first difference, and adds the variant indexes of the commands to `seen`.
    fn check(&self, seen: &mut BTreeSet<usize>) -> Result<(), String> {
        let mut replay = Replay::default();
        for (index, (payload, &expected)) in self.entries.iter().zip(&self.checksums).enumerate() {
            let place = || format!("history `{}`, entry {}", self.name, index + 1);
            let entry = decode(payload).map_err(|error| format!("{} does not decode: {error}", place()))?;
            seen.extend(entry.commands.iter().map(variant_index));
            let problem = match catch_unwind(AssertUnwindSafe(|| replay.apply(entry))) {
                Ok(checksum) if checksum == expected => continue,
                Ok(_) => "leads to another state",
                Err(_) => "panics",
            };
            let commands = format!("{:?}", decode(payload).unwrap().commands);
            return Err(format!("{} {problem}: {commands:.2000}", place()));
        }
        Ok(())
    }
}

fn path_of(version: ClusterVersion) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("journals/{version}.bin"))
}

fn load(version: ClusterVersion) -> Vec<History> {
    let path = path_of(version);
    let compressed = std::fs::read(&path).unwrap_or_else(|error| {
        panic!("cannot read {}: {error}. If version {version} is new, run `make journal`", path.display())
    });
    postcard::from_bytes(&lz4_flex::block::decompress_size_prepended(&compressed).unwrap()).unwrap()
}

/// postcard starts an enum with the index of its variant.
fn variant_index(command: &Command) -> usize {
    postcard::take_from_bytes::<usize>(&postcard::to_vec(command).unwrap()).unwrap().0
}

/// A deserializer that only notes the variants of the enum that it is asked for.
struct VariantNames(&'static [&'static str]);

impl<'de> Deserializer<'de> for &mut VariantNames {
    type Error = serde::de::value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(serde::de::value::Error::custom("no input"))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        self.0 = variants;
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

fn commands_missing_from(seen: &BTreeSet<usize>) -> Vec<&'static str> {
    let mut names = VariantNames(&[]);
    Command::deserialize(&mut names).unwrap_err();
    assert!(!names.0.is_empty(), "serde lists no variants of `Command`");
    names.0.iter().enumerate().filter(|(index, _)| !seen.contains(index)).map(|(_, &name)| name).collect()
}

#[test]
fn every_kind_of_command_replays_to_the_stored_state() {
    record::write_journal_if_recording();
    let mut seen = BTreeSet::new();
    for version in (ClusterVersion::BASELINE.0..=ClusterVersion::NEWEST.0).map(ClusterVersion) {
        let histories = load(version);
        let failures: Vec<_> =
            histories.iter().filter_map(|history| history.check(&mut seen).err()).collect();
        assert!(
            failures.is_empty(),
            "{} of the {} histories of version {version} differ, among them:\n\n{}\n\n{REMEDY}",
            failures.len(),
            histories.len(),
            failures[..failures.len().min(FAILURES_SHOWN_MAX)].join("\n\n"),
        );
    }
    let missing = commands_missing_from(&seen);
    assert!(
        missing.is_empty(),
        "no stored journal has the commands {missing:?}. Use them in a script or in stored_journals/cases.rs, and \
         record the journal of their cluster version with `make journal`; see CONTRIBUTING.md"
    );
}

/// Nodes of two releases compare `Engine::checksum`, so a change of it would be a false alarm during an upgrade.
#[test]
fn the_checksums_of_the_consistency_check_never_change() {
    // For each journal, the wrapping sum of the checksums after all its entries.
    let expected = [
        (18, 0x6c6e_8463_e431_f01e),
        (19, 0x70a0_ae8f_ea93_dcaa),
        (20, 0x02f8_5274_ba5d_42f5),
        (21, 0x6c8a_66c9_1385_7019),
        (22, 0xdb4f_f662_dd2a_67da),
        (23, 0x9877_57f6_01a7_3e39),
        (24, 0xffcc_c716_047c_7818),
    ];
    let sum_of = |version| {
        let mut sum = 0_u64;
        for history in load(ClusterVersion(version)) {
            let mut engine = Engine::default();
            for payload in &history.entries {
                let entry = decode(payload).unwrap();
                for command in entry.commands {
                    engine.apply(entry.now, command, &mut Effects::default());
                }
                sum = sum.wrapping_add(engine.checksum(QueueId(0)).value);
            }
        }
        (version, sum)
    };
    let sums: Vec<_> = (ClusterVersion::BASELINE.0..=ClusterVersion::NEWEST.0).map(sum_of).collect();
    assert_eq!(sums, expected, "add the sum of a newly recorded journal, and keep all others");
}

/// The engine evicts by it until a leader logs another limit, and it is too large for a history to reach.
#[test]
fn the_default_limit_on_retained_results_never_changes() {
    assert_eq!(RETAINED_BYTES_MAX, 192 << 20, "{REMEDY}");
}
