//! The notes that a message keeps beside its last failure: its earlier errors, and why no worker has started it.
//!
//! Invariant: the notes of a message have a fixed maximum size, however often the message fails.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::time::Timestamp;
use crate::version::ClusterVersion;

/// The first version with [`ErrorNotes`].
pub const ERROR_NOTES_SINCE: ClusterVersion = ClusterVersion(24);

/// The first error and three later ones.
const EARLIER_ERRORS_MAX: usize = 4;
/// The length to which the line of an earlier error is cut, in bytes.
const LINE_BYTES_MAX: usize = 200;

/// The errors of a message, apart from its last failure.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ErrorNotes {
    /// The first error and the latest ones, oldest first. Of equal errors in a row, only the first is listed.
    pub earlier: Vec<EarlierError>,
    /// Set from a snooze with a reason until the next lease.
    pub unhandled: Option<Unhandled>,
}

/// A failed attempt before the last.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EarlierError {
    /// The first line of the error.
    #[serde(with = "crate::codec::shared")]
    pub error: Arc<str>,
    pub at: Timestamp,
}

/// A consumer has put a message back for another consumer, for example because it does not know the message's kind.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Unhandled {
    #[serde(with = "crate::codec::shared")]
    pub reason: Arc<str>,
    pub consumer_name: String,
    pub at: Timestamp,
}

impl ErrorNotes {
    /// Wraps the notes for [`History::notes`](crate::History::notes), which is `None` instead of empty.
    #[must_use]
    pub fn into_boxed(self) -> Option<Box<Self>> {
        (self != Self::default()).then(|| Box::new(self))
    }

    /// Remembers an error that a later one replaces as the last failure.
    pub fn add_earlier(&mut self, error: &str, at: Timestamp) {
        let line = error.lines().map(str::trim).find(|line| !line.is_empty()).unwrap_or_default();
        let line = &line[..line.floor_char_boundary(LINE_BYTES_MAX)];
        if self.earlier.last().is_some_and(|last| *last.error == *line) {
            return;
        }
        if self.earlier.len() == EARLIER_ERRORS_MAX {
            self.earlier.remove(1);
        }
        self.earlier.push(EarlierError { error: line.into(), at });
    }

    /// The size of the notes, if each note takes `note_bytes` beside its text.
    #[must_use]
    pub fn bytes(&self, note_bytes: usize) -> usize {
        let earlier = self.earlier.iter().map(|it| it.error.len());
        let unhandled = self.unhandled.iter().map(|it| it.reason.len() + it.consumer_name.len());
        note_bytes + earlier.chain(unhandled).map(|text| note_bytes + text).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_error_and_the_latest_different_ones_are_kept_as_short_lines() {
        let mut notes = ErrorNotes::default();
        let long = "é".repeat(300);
        for (at, error) in (0..).zip(["\n a \n  at line 3", "a", "b", "c", "d", "d", &long]) {
            notes.add_earlier(error, Timestamp(at));
        }
        let kept: Vec<_> = notes.earlier.iter().map(|it| (&*it.error, it.at.0)).collect();
        assert_eq!(kept, [("a", 0), ("c", 3), ("d", 4), (&long[..200], 6)]);
    }
}
