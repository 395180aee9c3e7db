//! Rows of the `opaque_rows` tree: access tokens, schedules, labels and holds. [`RowKind`] says who defines the values.
//!
//! ```text
//! key     | RowKind | name, until the end |
//! value   | the row's value |
//! ```

use bbq_types::{InvalidRow, RowKey, RowKind};
use bytes::Bytes;

use super::{Malformed, derived};

pub(crate) fn key(RowKey { kind, name }: &RowKey) -> Vec<u8> {
    let mut key = derived::encode(kind);
    key.extend_from_slice(name.as_bytes());
    key
}

pub(crate) fn decode_key(key: &[u8]) -> Result<RowKey, Malformed> {
    let (kind, name): (RowKind, _) = derived::decode_prefix(key)?;
    let name = std::str::from_utf8(name).map_err(|_| Malformed("invalid UTF-8"))?;
    Ok(RowKey { kind, name: name.to_owned() })
}

pub(crate) fn decode(key: &[u8], value: &[u8]) -> Result<(RowKey, Bytes), Malformed> {
    let key = decode_key(key)?;
    key.validate(Some(value))?;
    Ok((key, Bytes::copy_from_slice(value)))
}

impl From<InvalidRow> for Malformed {
    fn from(InvalidRow: InvalidRow) -> Self {
        Self("the name or value of a row does not fit its kind")
    }
}

#[cfg(test)]
mod tests {
    use bbq_types::QueueId;

    use super::*;

    #[test]
    fn rows_match_golden_bytes_and_round_trip() {
        let value = Bytes::from_static(b"\x01\x01k\x01v");
        let schedule = RowKey::schedule(&"a/b".parse().unwrap());
        let keys: [(_, &[u8]); 3] = [
            (RowKey::token("id"), b"\x00id"),
            (schedule, b"\x01a/b"),
            (RowKey::labels(QueueId(17)), b"\x0217"),
        ];
        for (row_key, golden) in keys {
            assert_eq!(key(&row_key), golden);
            assert_eq!(decode(golden, &value), Ok((row_key, value.clone())));
        }
    }

    #[test]
    fn a_row_that_does_not_fit_its_kind_is_rejected() {
        assert!(decode(b"\x05a", b"").is_err(), "unknown kind");
        assert!(decode(b"\x01a b", b"").is_err(), "invalid schedule name");
        assert!(decode(b"\x02a", b"\x01\x01k\x01v").is_err(), "invalid queue id");
        assert!(decode(b"\x021", b"\x01\x01k").is_err(), "truncated labels");
        assert!(decode(b"\x031/0", b"\x05\x0a\x03\x00\x01k").is_err(), "invalid group");
        assert!(decode(b"\x031/1", b"\x05\x0a\x03\x00\x01k").is_ok(), "a hold");
        assert!(decode(b"\x041/1", b"\x01").is_err(), "truncated rates");
    }
}
