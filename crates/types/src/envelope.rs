//! The envelope of a message: all that the server has to know of it, read once when it comes in and stored in front of it.
//!
//! | 1: u8 | which: u8 | deduplication id: 16 bytes | priority: u8 | delay: u64 | time to live: u64 | ordering key: 16 bytes |
//!
//! The bits of `which` say which fields follow, from 1 for the first to 16 for the last. Numbers are big-endian, times in
//! milliseconds. Most messages need none of it and have no envelope: what is encoded as protobuf never begins with 1.

use super::{Duration, Priority};

/// The longest that a message may wait before it can be delivered.
pub const DELAY_MAX: Duration = Duration::seconds(30 * 24 * 60 * 60);

const MARK: u8 = 1;

/// A producer's id of a message, as a hash of 128 bits: the chance that two of a million differ and meet is 1 in 10^26.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeduplicationId(pub [u64; 2]);

/// A message's ordering key, as a hash of 128 bits: should two keys meet, they share one order, and nothing else comes of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OrderingKey(pub [u64; 2]);

/// The producer's instructions to the server for one message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Envelope {
    /// The same id within the queue's window is stored once.
    pub deduplication: Option<DeduplicationId>,
    /// How urgent it is.
    pub priority: Priority,
    /// How long it waits before it can be delivered, up to `DELAY_MAX`; zero for not at all.
    pub delay: Duration,
    /// How long it is worth anything, if less than the queue's other messages.
    pub time_to_live: Option<Duration>,
    /// Messages with the same one are delivered in their order, in a BY_KEY queue.
    pub key: Option<OrderingKey>,
}

impl Envelope {
    /// Appends the envelope, unless it is empty.
    pub fn encode(&self, out: &mut Vec<u8>) {
        if *self == Self::default() {
            return;
        }
        let Self { deduplication, priority, delay, time_to_live, key } = *self;
        let start = out.len();
        out.extend_from_slice(&[MARK, 0]);
        let mut field = |bit: u8, bytes: &[u8]| {
            out[start + 1] |= bit;
            out.extend_from_slice(bytes);
        };
        deduplication.iter().for_each(|id| field(1, &whole(id.0)));
        if priority != Priority::default() {
            field(2, &[priority.number()]);
        }
        if delay != Duration::default() {
            field(4, &delay.0.to_be_bytes());
        }
        time_to_live.iter().for_each(|time| field(8, &time.0.to_be_bytes()));
        key.iter().for_each(|key| field(16, &whole(key.0)));
    }

    /// The envelope in front of a message, if there is one, and where the message begins.
    #[must_use]
    pub fn decode(content: &[u8]) -> Option<(Self, usize)> {
        let [MARK, which, rest @ ..] = content else { return None };
        let mut rest = rest;
        let mut envelope = Self::default();
        if which & 1 != 0 {
            envelope.deduplication = Some(DeduplicationId([number(&mut rest)?, number(&mut rest)?]));
        }
        if which & 2 != 0 {
            let (&priority, after) = rest.split_first()?;
            envelope.priority = Priority::new(priority.into())?;
            rest = after;
        }
        if which & 4 != 0 {
            envelope.delay = Duration(number(&mut rest)?);
        }
        if which & 8 != 0 {
            envelope.time_to_live = Some(Duration(number(&mut rest)?));
        }
        if which & 16 != 0 {
            envelope.key = Some(OrderingKey([number(&mut rest)?, number(&mut rest)?]));
        }
        Some((envelope, content.len() - rest.len()))
    }
}

/// The opposite of `halves`, as bytes.
fn whole([high, low]: [u64; 2]) -> [u8; 16] {
    (u128::from(high) << 64 | u128::from(low)).to_be_bytes()
}

fn number(from: &mut &[u8]) -> Option<u64> {
    let (number, rest) = from.split_first_chunk()?;
    *from = rest;
    Some(u64::from_be_bytes(*number))
}

/// The high and the low half.
pub(super) fn halves(hash: u128) -> [u64; 2] {
    let low = u64::try_from(hash & u128::from(u64::MAX)).unwrap_or_default();
    let high = u64::try_from(hash >> 64).unwrap_or_default();
    [high, low]
}

impl From<u128> for DeduplicationId {
    fn from(hash: u128) -> Self {
        Self(halves(hash))
    }
}

impl From<u128> for OrderingKey {
    fn from(hash: u128) -> Self {
        Self(halves(hash))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full() -> Envelope {
        Envelope {
            deduplication: Some(DeduplicationId([1, 2])),
            priority: Priority::new(3).expect("it is at most 9"),
            delay: Duration(4),
            time_to_live: Some(Duration(5)),
            key: Some(OrderingKey([6, 7])),
        }
    }

    #[test]
    fn an_envelope_has_known_bytes_and_reads_back() {
        let mut bytes = Vec::new();
        full().encode(&mut bytes);
        let number = |number| [0, 0, 0, 0, 0, 0, 0, number];
        let numbers = [number(4), number(5), number(6), number(7)].concat();
        assert_eq!(bytes, [&[1, 31][..], &number(1), &number(2), &[3], &numbers].concat());
        assert_eq!(Envelope::decode(&[&bytes[..], b"message"].concat()), Some((full(), bytes.len())));
        (0..bytes.len()).for_each(|cut| assert_eq!(Envelope::decode(&bytes[..cut]), None));
    }

    #[test]
    fn each_field_stands_alone_and_a_message_without_any_has_no_envelope() {
        let Envelope { deduplication, priority, delay, time_to_live, key } = full();
        let none = Envelope::default();
        for one in [
            Envelope { deduplication, ..none },
            Envelope { priority, ..none },
            Envelope { delay, ..none },
            Envelope { time_to_live, ..none },
            Envelope { key, ..none },
        ] {
            let mut bytes = Vec::new();
            one.encode(&mut bytes);
            assert_eq!(Envelope::decode(&bytes), Some((one, bytes.len())));
        }
        let mut bytes = Vec::new();
        none.encode(&mut bytes);
        assert!(bytes.is_empty());
        assert_eq!(Envelope::decode(b"\x0a\x01a"), None);
    }
}
