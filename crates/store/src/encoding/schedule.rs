//! The encoding of cron schedules, as rows of the `schedules` tree and as a journal command.
//!
//! ```text
//! key       | name |
//! value     | the schedule's row, which is opaque to the store |
//! command   | tag u8 = 35 | name | 0 |          deletes the schedule
//!           | tag u8 = 35 | name | 1 | row |
//! ```

use bbq_types::{Command, ScheduleName};
use bytes::Bytes;

use super::{Input, Malformed, put_bytes, read_flag};

pub(crate) const COMMAND_TAG: u8 = 35;

fn parse_name(name: &[u8]) -> Result<ScheduleName, Malformed> {
    std::str::from_utf8(name)
        .ok()
        .and_then(|name| name.parse().ok())
        .ok_or(Malformed("invalid schedule name"))
}

pub(crate) fn decode(key: &[u8], value: &[u8]) -> Result<(ScheduleName, Bytes), Malformed> {
    Ok((parse_name(key)?, Bytes::copy_from_slice(value)))
}

pub(crate) fn put_command(out: &mut Vec<u8>, name: &ScheduleName, row: Option<&[u8]>) {
    out.push(COMMAND_TAG);
    put_bytes(out, name.as_str().as_bytes());
    out.push(u8::from(row.is_some()));
    if let Some(row) = row {
        put_bytes(out, row);
    }
}

/// Decodes the part of the command after its tag.
pub(crate) fn read_command(input: &mut Input<'_>) -> Result<Command, Malformed> {
    let name = parse_name(input.nested()?.bytes)?;
    // Copy the row. A slice would keep the whole entry in memory for as long as the schedule exists.
    let row = if read_flag(input)? { Some(Bytes::copy_from_slice(input.nested()?.bytes)) } else { None };
    Ok(Command::ChangeSchedule { name, row })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_matches_golden_bytes_and_round_trips() {
        let name: ScheduleName = "ab".parse().unwrap();
        for (row, golden) in
            [(Some(&b"r"[..]), &[35, 2, b'a', b'b', 1, 1, b'r'][..]), (None, &[35, 2, b'a', b'b', 0])]
        {
            let mut bytes = Vec::new();
            put_command(&mut bytes, &name, row);
            assert_eq!(bytes, golden);
            let command =
                Command::ChangeSchedule { name: name.clone(), row: row.map(Bytes::copy_from_slice) };
            assert_eq!(read_command(&mut Input::new(&bytes[1..])), Ok(command));
            (1..bytes.len()).for_each(|cut| assert!(read_command(&mut Input::new(&bytes[1..cut])).is_err()));
        }
    }
}
