//! A set of sequences that is stored as ranges, for the parts of a queue's record that list messages.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use crate::id::Sequence;

/// A set of sequences. Its size depends on the number of ranges of consecutive sequences.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SequenceSet {
    /// The exclusive end of each range, by its start. Shared, because a queue's record is cloned often.
    ranges: Arc<BTreeMap<Sequence, Sequence>>,
}

impl SequenceSet {
    #[must_use]
    pub fn contains(&self, sequence: Sequence) -> bool {
        self.ranges.range(..=sequence).next_back().is_some_and(|(_, &end)| sequence < end)
    }

    /// Whether `range` overlaps or adjoins a range of the set, so that inserting it adds no range.
    #[must_use]
    pub fn touches(&self, range: &Range<Sequence>) -> bool {
        self.ranges.range(..=range.end).next_back().is_some_and(|(_, &end)| range.start <= end)
    }

    pub fn insert(&mut self, mut range: Range<Sequence>) {
        if range.is_empty() {
            return;
        }
        let ranges = Arc::make_mut(&mut self.ranges);
        while let Some((&start, &end)) = ranges.range(..=range.end).next_back()
            && range.start <= end
        {
            ranges.remove(&start);
            range = range.start.min(start)..range.end.max(end);
        }
        ranges.insert(range.start, range.end);
    }

    /// Removes the range with the lowest sequences.
    pub fn pop_first_range(&mut self) {
        Arc::make_mut(&mut self.ranges).pop_first();
    }

    /// The start and exclusive end of each range, in ascending order.
    pub fn ranges(&self) -> impl ExactSizeIterator<Item = (Sequence, Sequence)> {
        self.ranges.iter().map(|(&start, &end)| (start, end))
    }
}

/// The inverse of [`SequenceSet::ranges`].
impl FromIterator<(Sequence, Sequence)> for SequenceSet {
    fn from_iter<I: IntoIterator<Item = (Sequence, Sequence)>>(ranges: I) -> Self {
        Self { ranges: Arc::new(ranges.into_iter().collect()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_that_overlap_or_adjoin_are_merged() {
        let mut set = SequenceSet::default();
        for (start, end) in [(1, 2), (4, 6), (8, 9), (12, 13), (20, 20), (3, 8)] {
            set.insert(Sequence(start)..Sequence(end));
        }
        let ranges: Vec<_> = set.ranges().map(|(start, end)| (start.0, end.0)).collect();
        assert_eq!(ranges, [(1, 2), (3, 9), (12, 13)]);
        assert!(set.touches(&(Sequence(11)..Sequence(12))) && !set.touches(&(Sequence(10)..Sequence(11))));
    }
}
