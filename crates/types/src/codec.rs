//! The parts of the encoding of commands and records that serde cannot derive.
//!
//! The store encodes them with postcard, whose layout follows from the order of fields and variants;
//! `docs/internals/format.md` has the rules. This file has the exceptions: records with field numbers,
//! newtypes that must be validated, values that have a more compact form, and adapters for `#[serde(with)]`.
//!
//! Invariant: decoding is safe on any input. It does not panic, and allocates in proportion to the input.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::change::EngineRecord;
use crate::error_notes::ErrorNotes;
use crate::fanout::{Fanout, PublishResult, Published, Refusals, SmallList};
use crate::flow_control::{Circuit, CircuitBreaker, RateLimit};
use crate::hold::Hold;
use crate::id::Sequence;
use crate::job::{IdRecord, MessageOutcome};
use crate::lease::History;
use crate::message::Content;
use crate::name::QueueName;
use crate::numbered::numbered_fields;
use crate::page::PageEntry;
use crate::queue::{DelayedRun, QueueRecord};
use crate::retry::RetryBackoff;
use crate::sequence_set::SequenceSet;
use crate::state_list::StateList;
use crate::sub_queue::{Priority, SubQueue};
use crate::time::Timestamp;
use crate::topic::{Binding, RoutingPattern, TopicName, TopicSettings};

// A released number never changes, and is never reused. `QueueSettings` has the numbers of its table.
numbered_fields! {
    EngineRecord {
        1 next_queue,
        2 next_page,
        3 epoch,
        4 now,
        5 clock_offset,
        6 sessions_until,
        7 retained_bytes_max,
        8 outcome_bytes_max,
        9 version,
        10 has_stale_dates,
    }
}

numbered_fields! {
    QueueRecord {
        1 name,
        2 settings,
        3 created_at,
        4 sub_queues,
        5 next_sequence,
        6 ids_end,
        7 message_ttl_end,
        8 dead_letter_log,
        9 origin,
        10 outcomes_from,
        11 deduplication_from,
        12 next_payload,
        13 delayed_runs with delayed_runs,
        14 quota_namespace with optional_shared,
        15 arrival_time,
        16 circuit,
        17 heavy_keys,
    } skip { id, labels }
}

numbered_fields! {
    Circuit {
        1 failures,
        2 failing_since,
        3 succeeded_at,
        4 succeeded_in,
        5 has_retry_succeeded,
        6 closed_at,
        7 open,
    }
}

numbered_fields! { RetryBackoff { 1 initial, 2 multiplier_thousandths, 3 max } }

numbered_fields! { RateLimit { 1 messages, 2 period, 3 burst } }

numbered_fields! { CircuitBreaker { 1 failures, 2 max_probe_interval, 3 max_open } }

numbered_fields! {
    IdRecord {
        1 hash,
        2 text,
        3 kind,
        4 publisher,
        5 published_at,
        6 holder,
        7 reclaimed_from,
        8 outcome,
    }
}

numbered_fields! {
    MessageOutcome {
        1 kind,
        2 at,
        3 attempts,
        4 ran_for,
        5 error with optional_shared,
        6 error_position,
        7 result,
        8 result_position,
        9 dead_letter,
    }
}

numbered_fields! { TopicSettings { 1 discard_unroutable } }

numbered_fields! { Binding { 1 queue, 2 pattern, 3 attributes } }

numbered_fields! { Hold { 1 group, 2 pause, 3 rate } }

numbered_fields! { ErrorNotes { 1 earlier, 2 unhandled } }

/// Encodes each newtype as the value that its getter returns, and decodes it through its constructor.
macro_rules! validated {
    ($($type:ident as $raw:ty: $getter:ident, $constructor:expr;)+) => {$(
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                self.$getter().serialize(serializer)
            }
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let construct: fn($raw) -> Option<Self> = $constructor;
                construct(<$raw>::deserialize(deserializer)?)
                    .ok_or_else(|| D::Error::custom(concat!("invalid ", stringify!($type))))
            }
        }
    )+};
}

validated! {
    Priority as u8: number, |number| Priority::new(number.into());
    SubQueue as u8: number, SubQueue::new;
    QueueName as &str: as_str, |text| text.parse().ok();
    TopicName as &str: as_str, |text| text.parse().ok();
    RoutingPattern as &str: as_str, |text| text.parse().ok();
}

/// A list of ranges, each as the gap before it and its length. Small numbers keep a queue's record within the
/// store's limit on a value.
impl Serialize for SequenceSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut previous_end = 0;
        serializer.collect_seq(self.ranges().map(|(start, end)| {
            let gap = start.0.wrapping_sub(previous_end);
            previous_end = end.0;
            (gap, end.0.wrapping_sub(start.0))
        }))
    }
}

impl<'de> Deserialize<'de> for SequenceSet {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut end = 0_u64;
        let ranges = Vec::<(u64, u64)>::deserialize(deserializer)?.into_iter().map(|(gap, length)| {
            let start = end.wrapping_add(gap);
            end = start.wrapping_add(length);
            (Sequence(start), Sequence(end))
        });
        Ok(ranges.collect())
    }
}

/// A list of fan-outs, each with its result, and a list of refusals. The run-length encoded form stays in
/// memory, because a few damaged bytes of it could stand for billions of rows.
impl Serialize for PublishResult {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (fanouts, published) = self.unpack();
        let pairs: Vec<_> = fanouts.iter().zip(&published).collect();
        (pairs, self.refusals()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for PublishResult {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (pairs, refusals) = <(Vec<(Fanout, Published)>, Vec<Refusals>)>::deserialize(deserializer)?;
        let (fanouts, published): (Vec<_>, Vec<_>) = pairs.into_iter().unzip();
        Ok(Self::new(&fanouts, &published).with_refusals(refusals))
    }
}

/// A list of: first sequence, publish time, messages. The first two are relative to the previous run, for the
/// same reason as in a [`SequenceSet`].
mod delayed_runs {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(runs: &VecDeque<DelayedRun>, out: S) -> Result<S::Ok, S::Error> {
        let mut previous = DelayedRun { first: Sequence(0), published_at: Timestamp(0), messages: 0 };
        out.collect_seq(runs.iter().map(|run| {
            let gap = run.first.0.wrapping_sub(previous.first.0);
            let elapsed = run.published_at.0.wrapping_sub(previous.published_at.0);
            previous = *run;
            (gap, elapsed, run.messages)
        }))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<VecDeque<DelayedRun>, D::Error> {
        let mut first = Sequence(0);
        let mut published_at = Timestamp(0);
        let runs = Vec::<(u64, u64, u64)>::deserialize(input)?.into_iter().map(|(gap, elapsed, messages)| {
            first.0 = first.0.saturating_add(gap);
            published_at.0 = published_at.0.saturating_add(elapsed);
            DelayedRun { first, published_at, messages }
        });
        Ok(runs.collect())
    }
}

/// An optional [`History`]. Its notes take a third variant, so a history without notes has the bytes of an `Option`.
pub(crate) mod history {
    use super::*;

    #[derive(Serialize, Deserialize)]
    enum Stored<H, N> {
        None,
        Plain(H),
        WithNotes(H, N),
    }

    pub(crate) fn serialize<S: Serializer>(
        history: &Option<Arc<History>>,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        let stored = match history.as_deref() {
            None => Stored::None,
            Some(history @ History { notes: None, .. }) => Stored::Plain(history),
            Some(history @ History { notes: Some(notes), .. }) => Stored::WithNotes(history, &**notes),
        };
        stored.serialize(out)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Arc<History>>, D::Error> {
        Ok(match Stored::<History, ErrorNotes>::deserialize(input)? {
            Stored::None => None,
            Stored::Plain(history) => Some(Arc::new(history)),
            Stored::WithNotes(history, notes) => {
                Some(Arc::new(History { notes: notes.into_boxed(), ..history }))
            }
        })
    }
}

/// A [`StateList`] whose keys are an index into the page and a sequence.
pub(crate) mod page_entries {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(entries: &[(u16, PageEntry)], out: S) -> Result<S::Ok, S::Error> {
        let states = entries.iter().map(|(index, entry)| ((*index, entry.sequence), &entry.state));
        StateList::from_iter(states).serialize(out)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        input: D,
    ) -> Result<Vec<(u16, PageEntry)>, D::Error> {
        let states = StateList::<(u16, Sequence)>::deserialize(input)?.into_states();
        let states = states.ok_or_else(|| D::Error::custom("invalid reference to a consumer"))?;
        Ok(states
            .into_iter()
            .map(|((index, sequence), state)| (index, PageEntry { sequence, state }))
            .collect())
    }
}

/// Decodes a list of contents, and copies them out of the input as the leader did out of the request:
/// neighbours share a buffer. As slices of the input, a single message that stays in the memtable would keep a
/// whole log entry in memory.
pub(crate) fn contents_in_shared_buffers<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<Vec<Content>, D::Error> {
    let slices = Vec::<&[u8]>::deserialize(input)?;
    let mut contents = Vec::with_capacity(slices.len());
    let mut remaining = &slices[..];
    while let [first, others @ ..] = remaining {
        let mut bytes = first.len();
        let fits = |slice: &&&[u8]| {
            bytes += slice.len();
            bytes <= Content::SHARED_BUFFER_BYTES_MAX
        };
        let (neighbours, rest) = remaining.split_at(1 + others.iter().take_while(fits).count());
        let mut buffer = Bytes::from(neighbours.concat());
        contents.extend(neighbours.iter().map(|slice| Content(buffer.split_to(slice.len()))));
        remaining = rest;
    }
    Ok(contents)
}

/// A length and the bytes, which are copied in one piece. Decoded bytes do not refer to the input.
pub(crate) mod byte_string {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(bytes: &[u8], out: S) -> Result<S::Ok, S::Error> {
        out.serialize_bytes(bytes)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Bytes, D::Error> {
        <&[u8]>::deserialize(input).map(Bytes::copy_from_slice)
    }
}

/// An optional [`byte_string`].
pub(crate) mod optional_byte_string {
    use super::*;

    #[derive(Serialize, Deserialize)]
    struct ByteString(#[serde(with = "byte_string")] Bytes);

    pub(crate) fn serialize<S: Serializer>(bytes: &Option<Bytes>, out: S) -> Result<S::Ok, S::Error> {
        bytes.clone().map(ByteString).serialize(out)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Bytes>, D::Error> {
        Ok(Option::deserialize(input)?.map(|ByteString(bytes)| bytes))
    }
}

/// An `Arc`, as the value in it.
pub(crate) mod shared {
    use super::*;

    pub(crate) fn serialize<T: Serialize + ?Sized, S: Serializer>(
        value: &Arc<T>,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        T::serialize(value, out)
    }

    pub(crate) fn deserialize<'de, T: ?Sized, D: Deserializer<'de>>(input: D) -> Result<Arc<T>, D::Error>
    where
        Box<T>: Deserialize<'de>,
    {
        Box::deserialize(input).map(Arc::from)
    }
}

/// An optional [`shared`] value.
pub(crate) mod optional_shared {
    use super::*;

    pub(crate) fn serialize<T: Serialize + ?Sized, S: Serializer>(
        value: &Option<Arc<T>>,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        value.as_deref().serialize(out)
    }

    pub(crate) fn deserialize<'de, T: ?Sized, D: Deserializer<'de>>(
        input: D,
    ) -> Result<Option<Arc<T>>, D::Error>
    where
        Box<T>: Deserialize<'de>,
    {
        Ok(Option::<Box<T>>::deserialize(input)?.map(Arc::from))
    }
}

/// A [`SmallList`], like any other list.
pub(crate) mod small_list {
    use super::*;

    pub(crate) fn serialize<T: Serialize, S: Serializer>(list: &[T], out: S) -> Result<S::Ok, S::Error> {
        list.serialize(out)
    }

    pub(crate) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        input: D,
    ) -> Result<SmallList<T>, D::Error> {
        Ok(Vec::deserialize(input)?.into_iter().collect())
    }
}
