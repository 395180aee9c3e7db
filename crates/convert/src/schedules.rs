//! The row of a schedule. It is today's protobuf message, but format 6 accepted more timetables, and has other hashes
//! in the envelope of the schedule's message.

use bbq_broker::{Timetable, TimetableError};
use bbq_types::Content;
use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use crate::content;
use crate::conversion::Conversion;
use crate::error::{Result, malformed, untranslatable};

/// The fields of a row that can change.
#[derive(prost::Message)]
struct Spec {
    #[prost(string, tag = "1")]
    cron: String,
    #[prost(string, tag = "2")]
    time_zone: String,
    #[prost(bytes = "bytes", tag = "4")]
    message: Bytes,
}

pub(crate) fn convert(conversion: &mut Conversion<'_>, name: &str, row: &[u8]) -> Result<Bytes> {
    let thing = format!("schedule {name}");
    let not_protobuf = |_| malformed("a schedule is not protobuf");
    let mut spec = Spec::decode(row).map_err(not_protobuf)?;
    for note in translate_timetable(&mut spec).map_err(|error| untranslatable(&thing, error))? {
        conversion.note(note, thing.clone());
    }
    spec.message = content::convert(conversion.format, Content(spec.message), conversion.choices.hash_id)?.0;
    let mut converted = spec.encode_to_vec();
    let mut rest = row;
    while !rest.is_empty() {
        let field = rest;
        let (number, wire_type) = decode_key(&mut rest).map_err(not_protobuf)?;
        skip_field(wire_type, number, &mut rest, DecodeContext::default()).map_err(not_protobuf)?;
        if ![1, 2, 4].contains(&number) {
            converted.extend_from_slice(&field[..field.len() - rest.len()]);
        }
    }
    Ok(converted.into())
}

/// Rewrites the forms that today's server refuses as ambiguous, so that they name the same times. Returns the notes.
fn translate_timetable(spec: &mut Spec) -> std::result::Result<Vec<&'static str>, TimetableError> {
    let mut notes = Vec::new();
    let zones = [("EST", "Etc/GMT+5"), ("MST", "Etc/GMT+7")];
    if let Some((_, zone)) = zones.iter().find(|(name, _)| name.eq_ignore_ascii_case(&spec.time_zone)) {
        (*zone).clone_into(&mut spec.time_zone);
        notes.push("time_zone is the fixed offset that EST or MST stood for");
    }
    let parsed = Timetable::parse(&spec.cron, &spec.time_zone);
    if matches!(parsed, Err(TimetableError::Ambiguous { .. })) && spec.cron.contains('?') {
        spec.cron = spec.cron.replace('?', "*");
        notes.push("cron has * in place of ?, and day 1 of the week is still Monday");
    }
    Timetable::parse(&spec.cron, &spec.time_zone).map(|_| notes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(
        cron: &str,
        time_zone: &str,
    ) -> std::result::Result<(String, String, usize), TimetableError> {
        let mut spec = Spec { cron: cron.to_owned(), time_zone: time_zone.to_owned(), message: Bytes::new() };
        let notes = translate_timetable(&mut spec)?;
        Ok((spec.cron, spec.time_zone, notes.len()))
    }

    #[test]
    fn an_ambiguous_timetable_keeps_its_times_or_is_refused() {
        assert_eq!(translated("0 3 ? * MON", "UTC").unwrap(), ("0 3 ? * MON".into(), "UTC".into(), 0));
        assert_eq!(translated("0 3 ? * 1", "est").unwrap(), ("0 3 * * 1".into(), "Etc/GMT+5".into(), 2));
        assert_eq!(translated("0 3 * * *", "MST").unwrap(), ("0 3 * * *".into(), "Etc/GMT+7".into(), 1));
        assert!(matches!(translated("0 3 1 * MON", "UTC"), Err(TimetableError::Ambiguous { .. })));
    }
}
