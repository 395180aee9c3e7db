//! The values of the `page_bodies` tree: copies of the messages of consecutive entries of a page.
//!
//! ```text
//! key    | queue u32 | page id u64 | index of the first entry u16 |
//! value  | checksum u64 | version u8 = 1 | for each message: sequence | published at | length | content |
//! ```
//!
//! Numbers without a width are varints. The checksum is seeded with the page id. An entry may have no copy.

use bbq_types::{Content, PageId, Sequence, StoredMessage, Timestamp};
use bytes::Bytes;

use super::chunk::{verify_checksum, with_checksum};
use super::{Input, Malformed, put_bytes, put_varint};

const VERSION: u8 = 1;

pub(crate) fn encode<'a>(id: PageId, messages: impl IntoIterator<Item = &'a StoredMessage>) -> Vec<u8> {
    let mut body = vec![VERSION];
    for StoredMessage { sequence, published_at, content } in messages {
        put_varint(&mut body, sequence.0);
        put_varint(&mut body, published_at.0);
        put_bytes(&mut body, &content.0);
    }
    with_checksum(&body, id)
}

/// Verifies a value, and decodes the messages that `select` accepts. Each gets an allocation of its own.
pub(crate) fn decode(
    value: &[u8],
    id: PageId,
    select: impl Fn(Sequence) -> bool,
) -> Result<Vec<StoredMessage>, Malformed> {
    let body = verify_checksum(value, id)?;
    let mut input = Input::new(body);
    let mut messages = Vec::new();
    input.version(VERSION)?;
    while !input.is_empty() {
        let sequence = Sequence(input.varint()?);
        let published_at = Timestamp(input.varint()?);
        let range = input.byte_string()?;
        if select(sequence) {
            let content = Content(Bytes::copy_from_slice(&body[range]));
            messages.push(StoredMessage { sequence, published_at, content });
        }
    }
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_matches_golden_bytes_and_is_bound_to_its_page() {
        let message = |sequence, content: &'static [u8]| StoredMessage {
            sequence: Sequence(sequence),
            published_at: Timestamp(7),
            content: Content(content.into()),
        };
        let messages = [message(300, b"ab"), message(5, b"")];
        let value = encode(PageId(6), &messages);
        assert_eq!(value[8..], [1, 0xac, 2, 7, 2, b'a', b'b', 5, 7, 0]);
        assert_eq!(decode(&value, PageId(6), |_| true), Ok(messages.to_vec()));
        assert_eq!(decode(&value, PageId(6), |sequence| sequence.0 == 5), Ok(messages[1..].to_vec()));
        assert!(decode(&value, PageId(7), |_| true).is_err());
    }
}
