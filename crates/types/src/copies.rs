//! Copies: they say which queue gets which messages. The queue numbers them.

use smallvec::SmallVec;

use super::{Content, QueueId, Sequence};

/// A list that mostly has one item, which then takes no memory of its own.
pub type SmallList<T> = SmallVec<[T; 1]>;

/// Some messages of a publication that one queue gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Fanout {
    pub queue: QueueId,
    /// The first of them: a place among the publication's messages.
    pub from: u32,
    /// How many, one after the other.
    pub count: u32,
}

/// The sequences given to one queue's share of a publication.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Published {
    /// The number of the first that was stored; the others that were follow.
    pub first: Sequence,
    /// The places of duplicates, in ascending order, with the number of the message that is there already.
    pub duplicates: Vec<(u32, Sequence)>,
}

impl Fanout {
    /// Those of the publication's messages that they are; none if there are not so many.
    #[must_use]
    pub fn slice<'a>(&self, messages: &'a [Content]) -> Option<&'a [Content]> {
        let from = usize::try_from(self.from).ok()?;
        messages.get(from..from.checked_add(usize::try_from(self.count).ok()?)?)
    }
}

impl Published {
    /// The number of each of `count` messages, and whether it is a duplicate's.
    pub fn sequences(&self, count: usize) -> impl Iterator<Item = (Sequence, bool)> {
        let mut duplicates = self.duplicates.iter().peekable();
        let mut next = self.first;
        (0_u32..).take(count).map(move |place| {
            if let Some(&(_, sequence)) = duplicates.next_if(|&&(at, _)| at == place) {
                return (sequence, true);
            }
            let sequence = next;
            next = next.next();
            (sequence, false)
        })
    }
}
