//! The encoding of access tokens, as rows of the `tokens` tree and as a journal command.
//!
//! ```text
//! key       | id |
//! value     | the token's row, which is opaque to the store |
//! command   | tag u8 = 34 | count | changes |
//! change    | id | 0 |   deletes the token
//!           | id | 1 | row |
//! ```

use bbq_types::TokenChange;
use bytes::Bytes;

use super::{Input, Malformed, put_bytes, put_varint, read_flag, read_list, to_u64};

pub(crate) const COMMAND_TAG: u8 = 34;

pub(crate) fn decode(key: &[u8], value: &[u8]) -> Result<(String, Bytes), Malformed> {
    let id = std::str::from_utf8(key).map_err(|_| Malformed("invalid token id"))?;
    Ok((id.to_owned(), Bytes::copy_from_slice(value)))
}

pub(crate) fn put_command(out: &mut Vec<u8>, changes: &[TokenChange]) {
    out.push(COMMAND_TAG);
    put_varint(out, to_u64(changes.len()));
    for TokenChange { id, row } in changes {
        put_bytes(out, id.as_bytes());
        out.push(u8::from(row.is_some()));
        if let Some(row) = row {
            put_bytes(out, row);
        }
    }
}

/// Decodes the part of the command after its tag.
pub(crate) fn read_command(input: &mut Input<'_>) -> Result<Vec<TokenChange>, Malformed> {
    read_list(input, 2, |input| {
        let id = input.text()?.to_owned();
        // Copy the row. A slice would keep the whole entry in memory for as long as the token exists.
        let row = if read_flag(input)? { Some(Bytes::copy_from_slice(input.nested()?.bytes)) } else { None };
        Ok(TokenChange { id, row })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_matches_golden_bytes_and_round_trips() {
        let changes = vec![
            TokenChange { id: "ab".into(), row: Some(Bytes::from_static(b"row")) },
            TokenChange { id: "c".into(), row: None },
        ];
        let mut bytes = Vec::new();
        put_command(&mut bytes, &changes);
        assert_eq!(bytes, [34, 2, 2, b'a', b'b', 1, 3, b'r', b'o', b'w', 1, b'c', 0]);
        assert_eq!(read_command(&mut Input::new(&bytes[1..])), Ok(changes));
        (1..bytes.len()).for_each(|cut| assert!(read_command(&mut Input::new(&bytes[1..cut])).is_err()));
    }
}
