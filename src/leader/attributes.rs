//! Attributes that the server notes on an encoded message, and takes away again, while everything else stays as it was encoded.
//!
//! Each is a field of its own, so it is appended without looking at the others. Where a key occurs twice, the last one counts.

use std::ops::Range;

use bbq_types::Attributes;
use prost::Message as _;
use prost::encoding::{DecodeContext, decode_key, skip_field};

/// Numbers of fields of `bbq.v1.Message`.
const ATTRIBUTES: u32 = 2;
const DELAY: u32 = 5;
const TIME_TO_LIVE: u32 = 6;

/// A message with nothing but attributes.
#[derive(Clone, PartialEq, prost::Message)]
struct Attributed {
    #[prost(btree_map = "string, string", tag = "2")]
    attributes: Attributes,
}

/// The message without the attributes whose keys begin with `prefix`, and with these instead; and without its delay and its time to live,
/// which have had their effect where it arrives anew.
pub(crate) fn replace(message: &[u8], prefix: &str, attributes: Attributes) -> Vec<u8> {
    let mut out = Vec::with_capacity(message.len() + 128);
    for (number, range) in fields(message) {
        let field = &message[range];
        let goes = match number {
            DELAY | TIME_TO_LIVE => true,
            ATTRIBUTES => attribute(field).is_some_and(|(key, _)| key.starts_with(prefix)),
            _ => false,
        };
        if !goes {
            out.extend_from_slice(field);
        }
    }
    out.extend_from_slice(&Attributed { attributes }.encode_to_vec());
    out
}

/// The value of an attribute.
pub(crate) fn value(message: &[u8], key: &str) -> Option<String> {
    let attributes = fields(message).filter(|(number, _)| *number == ATTRIBUTES);
    let mut named = attributes.filter_map(|(_, range)| attribute(&message[range]));
    named.by_ref().filter(|(other, _)| other == key).last().map(|(_, value)| value)
}

/// The one attribute in a field.
fn attribute(field: &[u8]) -> Option<(String, String)> {
    Attributed::decode(field).ok()?.attributes.pop_first()
}

/// The fields of a message: their numbers, and where they are. What can't be understood is one field to the end, with the number 0.
fn fields(message: &[u8]) -> impl Iterator<Item = (u32, Range<usize>)> {
    let mut rest = message;
    std::iter::from_fn(move || {
        let start = message.len() - rest.len();
        if rest.is_empty() {
            return None;
        }
        let number = skip(&mut rest).unwrap_or_else(|_| {
            rest = &[];
            0
        });
        Some((number, start..message.len() - rest.len()))
    })
}

/// Steps over a field; its number.
fn skip(rest: &mut &[u8]) -> Result<u32, prost::DecodeError> {
    let (number, wire_type) = decode_key(rest)?;
    skip_field(wire_type, number, rest, DecodeContext::default())?;
    Ok(number)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[derive(Clone, PartialEq, prost::Message)]
    struct Plain {
        #[prost(bytes = "vec", tag = "1")]
        body: Vec<u8>,
        #[prost(btree_map = "string, string", tag = "2")]
        attributes: BTreeMap<String, String>,
        #[prost(message, optional, tag = "5")]
        delay: Option<prost_types::Duration>,
        #[prost(message, optional, tag = "6")]
        time_to_live: Option<prost_types::Duration>,
        #[prost(fixed64, tag = "9")]
        number: u64,
        #[prost(fixed32, tag = "10")]
        half: u32,
        #[prost(uint64, tag = "300")]
        last: u64,
    }

    fn pairs(pairs: &[(&str, &str)]) -> Attributes {
        pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    fn plain(attributes: &[(&str, &str)]) -> Plain {
        let attributes = pairs(attributes);
        Plain { body: vec![0x12; 300], attributes, number: 7, half: 8, last: 300, ..Plain::default() }
    }

    #[test]
    fn attributes_are_added_replaced_and_taken_away() {
        let long = "ä".repeat(512);
        let with = replace(&plain(&[("kind", "a")]).encode_to_vec(), "bbq-", pairs(&[("bbq-x", &long)]));
        assert_eq!(Plain::decode(&with[..]).unwrap(), plain(&[("bbq-x", &long), ("kind", "a")]));
        assert_eq!(value(&with, "bbq-x"), Some(long));
        assert_eq!((value(&with, "kind").as_deref(), value(&with, "bbq-")), (Some("a"), None));
        let again = replace(&with, "bbq-", pairs(&[("bbq-x", "2"), ("bbq-y", "")]));
        assert_eq!(
            Plain::decode(&again[..]).unwrap(),
            plain(&[("bbq-x", "2"), ("bbq-y", ""), ("kind", "a")])
        );
        let bare = replace(&again, "bbq-", Attributes::new());
        assert_eq!(Plain::decode(&bare[..]).unwrap(), plain(&[("kind", "a")]));
    }

    #[test]
    fn times_that_had_their_effect_are_taken_away() {
        let time = Some(prost_types::Duration { seconds: 300, nanos: 1 });
        let timed = Plain { delay: time, time_to_live: time, ..plain(&[("kind", "a")]) };
        let without = replace(&timed.encode_to_vec(), "bbq-", Attributes::new());
        assert_eq!(without, plain(&[("kind", "a")]).encode_to_vec());
    }

    #[test]
    fn the_last_of_two_counts_and_what_is_no_message_stays() {
        let twice =
            [&[0x12, 6, 0x0a, 1, b'k', 0x12, 1, b'1'][..], &[0x12, 6, 0x12, 1, b'2', 0x0a, 1, b'k']].concat();
        assert_eq!(value(&twice, "k").as_deref(), Some("2"));
        for odd in [&[0x12, 0x7f][..], &[0x0b, 0x0c], &[0xff; 12], &[0x09, 1]] {
            assert_eq!(replace(odd, "bbq-", Attributes::new()), odd);
            assert_eq!(value(odd, "k"), None);
        }
        assert!(replace(&[], "", Attributes::new()).is_empty());
    }
}
