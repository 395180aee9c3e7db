//! Which messages of a publish go to which queue, and the sequences that each queue assigned. A *fan-out* is
//! one range of messages together with its target queue.
//!
//! The engine retains this result so that it can answer a retried request. [`PublishResult`] is the
//! run-length encoded form that it keeps in memory.

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::id::{QueueId, Sequence};
use crate::message::Content;

/// A list that stores a single item inline, without allocating.
pub type SmallList<T> = SmallVec<T, 1>;

/// A range of a publication's messages that goes to one queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fanout {
    pub queue: QueueId,
    /// The index of the first message in [`Publication::messages`](crate::Publication::messages).
    pub from: u32,
    pub count: u32,
}

/// The sequences that a queue assigned to one [`Fanout`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Published {
    /// The sequence of the first stored message. The other stored messages follow consecutively.
    pub first: Sequence,
    /// The messages that were skipped for their id, by ascending index. Each entry is the message's index in the
    /// fan-out and the sequence of the original message.
    pub duplicates: Vec<(u32, Sequence)>,
}

/// The messages of an independent publish that were refused for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Refusals {
    /// The name of the error reason in the API, such as `QUEUE_FULL`.
    pub reason: String,
    /// Ascending indexes into the request's messages.
    pub indexes: Vec<u32>,
}

impl Fanout {
    /// Selects this range from `messages`. `None` if it is out of bounds.
    #[must_use]
    pub fn slice<'a>(&self, messages: &'a [Content]) -> Option<&'a [Content]> {
        let from = usize::try_from(self.from).ok()?;
        messages.get(from..from.checked_add(usize::try_from(self.count).ok()?)?)
    }
}

impl Published {
    /// For each of the fan-out's `count` messages: its sequence, and whether it was a duplicate.
    pub fn sequences(&self, count: usize) -> impl Iterator<Item = (Sequence, bool)> {
        let mut duplicates = self.duplicates.iter().peekable();
        let mut next = self.first;
        (0_u32..).take(count).map(move |index| {
            if let Some(&(_, sequence)) =
                duplicates.next_if(|&&(duplicate_index, _)| duplicate_index == index)
            {
                return (sequence, true);
            }
            let sequence = next;
            next = next.next();
            (sequence, false)
        })
    }
}

/// The fan-outs of a publication with their [`Published`] results, compressed. A thousand fan-outs take no
/// more space than one, if their queues have consecutive ids and assigned equal sequences.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PublishResult {
    /// One row per fan-out: `[queue id, index of the first message, message count, first sequence]`.
    fanouts: Runs<4>,
    /// One row per duplicate: `[index of the fan-out, index within it, sequence of the original message]`.
    duplicates: Runs<3>,
    /// The fan-outs count only the messages that are not listed here.
    refusals: Box<[Refusals]>,
}

impl PublishResult {
    /// Compresses `fanouts` and their results, which must be in the same order.
    #[must_use]
    pub fn new(fanouts: &[Fanout], published: &[Published]) -> Self {
        let to_row = |(fanout, published): (&Fanout, &Published)| {
            [u64::from(fanout.queue.0), u64::from(fanout.from), u64::from(fanout.count), published.first.0]
        };
        let duplicates = (0..).zip(published).flat_map(|(fanout_index, published)| {
            published
                .duplicates
                .iter()
                .map(move |&(index, original)| [fanout_index, u64::from(index), original.0])
        });
        Self {
            fanouts: fanouts.iter().zip(published).map(to_row).collect(),
            duplicates: duplicates.collect(),
            refusals: Box::default(),
        }
    }

    #[must_use]
    pub fn with_refusals(self, mut refusals: Vec<Refusals>) -> Self {
        for group in &mut refusals {
            group.indexes.shrink_to_fit();
        }
        Self { refusals: refusals.into(), ..self }
    }

    #[must_use]
    pub fn refusals(&self) -> &[Refusals] {
        &self.refusals
    }

    /// The inverse of [`Self::new`].
    #[must_use]
    pub fn unpack(&self) -> (Vec<Fanout>, Vec<Published>) {
        // These values were `u32` when they were packed.
        let to_u32 = |value: u64| u32::try_from(value).unwrap_or(u32::MAX);
        let from_row = |[queue, from, count, first]: [u64; 4]| {
            let fanout = Fanout { queue: QueueId(to_u32(queue)), from: to_u32(from), count: to_u32(count) };
            (fanout, Published { first: Sequence(first), duplicates: Vec::new() })
        };
        let (fanouts, mut published): (Vec<_>, Vec<_>) = self.fanouts.iter().map(from_row).unzip();
        for [fanout_index, index, original] in self.duplicates.iter() {
            if let Some(published) =
                usize::try_from(fanout_index).ok().and_then(|fanout_index| published.get_mut(fanout_index))
            {
                published.duplicates.push((to_u32(index), Sequence(original)));
            }
        }
        (fanouts, published)
    }

    /// The heap memory that is charged, in bytes. It decides which results a publish evicts, so it must not
    /// depend on how a binary lays out its types.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        const GROUP_BYTES: usize = 48;
        const INDEX_BYTES: usize = 4;
        let bytes_of =
            |group: &Refusals| GROUP_BYTES + group.reason.len() + INDEX_BYTES * group.indexes.len();
        let refusal_bytes: usize = self.refusals.iter().map(bytes_of).sum();
        self.fanouts.bytes() + self.duplicates.bytes() + refusal_bytes as u64
    }
}

/// An arithmetic progression of `count` rows.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Run<const N: usize> {
    first: [u64; N],
    step: [u64; N],
    count: u64,
}

/// Rows of `N` integers, run-length encoded as arithmetic progressions.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Runs<const N: usize>(Box<[Run<N>]>);

impl<const N: usize> Run<N> {
    fn row(&self, index: u64) -> [u64; N] {
        std::array::from_fn(|column| self.first[column].wrapping_add(self.step[column].wrapping_mul(index)))
    }

    /// Appends `row` if it continues the progression, and returns whether it did. A second row is always
    /// accepted, because it defines the difference between consecutive rows.
    fn try_push(&mut self, row: [u64; N]) -> bool {
        if self.count == 1 {
            self.step = std::array::from_fn(|column| row[column].wrapping_sub(self.first[column]));
        }
        let continues = self.row(self.count) == row;
        self.count += u64::from(continues);
        continues
    }
}

impl<const N: usize> Runs<N> {
    fn iter(&self) -> impl Iterator<Item = [u64; N]> {
        self.0.iter().flat_map(|run| (0..run.count).map(|index| run.row(index)))
    }

    /// See [`PublishResult::bytes`]. A run has two rows and a count, of eight bytes per number.
    fn bytes(&self) -> u64 {
        (self.0.len() * (2 * N + 1) * 8) as u64
    }
}

impl<const N: usize> FromIterator<[u64; N]> for Runs<N> {
    fn from_iter<I: IntoIterator<Item = [u64; N]>>(rows: I) -> Self {
        let mut runs: Vec<Run<N>> = Vec::new();
        for row in rows {
            if !runs.last_mut().is_some_and(|run| run.try_push(row)) {
                if runs.is_empty() {
                    // Most lists have a single run.
                    runs.reserve_exact(1);
                }
                runs.push(Run { first: row, step: [0; N], count: 1 });
            }
        }
        Self(runs.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_round_trip() {
        for rows in [
            vec![],
            vec![[1, 2]],
            vec![[1, 2], [0, u64::MAX]],
            vec![[5, 1], [4, 1], [3, 1], [3, 1], [3, 1], [9, 9]],
        ] {
            let runs: Runs<2> = rows.iter().copied().collect();
            assert_eq!(runs.iter().collect::<Vec<_>>(), rows);
        }
    }

    #[test]
    fn a_progression_of_a_thousand_rows_is_as_small_as_one_row() {
        let many: Runs<3> = (0..1000).map(|n| [n, 7, 9000 - n]).collect();
        let one: Runs<3> = [[1, 2, 3]].into_iter().collect();
        assert_eq!(many.bytes(), one.bytes());
    }
}
