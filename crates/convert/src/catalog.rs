//! The small records beside the queues: topics, bindings, labels, schedules, tokens and producers.
//!
//! ```text
//! tree                formats   key                                    value
//! topics              all       name                                   created at
//! bindings            all       topic | 0 | number u64                 queue | pattern | attributes
//! labels              6         queue u32                              today's row
//! tokens, schedules   6         name                                   today's row
//! opaque_rows         13        kind | name                            today's row
//! producers           13        token name | ID u128 | page u16        a part of today's `Producer`
//! ```
//!
//! Before format 13, the value of a topic or a binding starts with a version, and a topic's time is a u64.

use std::collections::BTreeMap;

use bbq_types::{
    Binding, ProducerId, ProducerName, QueueId, RowKey, RowKind, Timestamp, TopicName, TopicRecord,
    TopicSettings,
};
use bytes::Bytes;

use crate::conversion::Conversion;
use crate::error::{Result, malformed, untranslatable};
use crate::format::EarlyFormat;
use crate::input::Input;
use crate::schedules;

/// Adds the records to the next checkpoint, which must already have all queues.
pub(crate) fn copy(conversion: &mut Conversion<'_>) -> Result<()> {
    copy_topics(conversion)?;
    copy_bindings(conversion)?;
    copy_opaque_rows(conversion)?;
    copy_producers(conversion)
}

fn text(key: &[u8]) -> Result<&str> {
    str::from_utf8(key).map_err(|_| malformed("a name is not UTF-8"))
}

fn topic_name(key: &[u8]) -> Result<TopicName> {
    let name = text(key)?;
    name.parse().map_err(|error| untranslatable(format!("the topic name {name:?}"), error))
}

fn copy_topics(conversion: &mut Conversion<'_>) -> Result<()> {
    for row in conversion.archive.rows("topics", &[]) {
        let (key, value) = row?;
        let (name, mut input) = (topic_name(&key)?, Input(&value));
        let created_at = match conversion.format {
            EarlyFormat::V13 => input.take()?,
            _ => input.version(1).and_then(|()| input.u64()).map(Timestamp)?,
        };
        let note = "discard_unroutable is set, because a publish that matched no binding succeeded";
        conversion.note(note, format!("topic {name}"));
        let settings = TopicSettings { discard_unroutable: true };
        conversion.import.dirty.topics.insert(name, Some(TopicRecord { created_at, settings }));
    }
    Ok(())
}

fn copy_bindings(conversion: &mut Conversion<'_>) -> Result<()> {
    for row in conversion.archive.rows("bindings", &[]) {
        let (key, value) = row?;
        let Some((topic, [0, number @ ..])) = key.split_last_chunk::<9>() else {
            return Err(malformed("the key of a binding has no number"));
        };
        let mut input = Input(&value);
        if conversion.format < EarlyFormat::V13 {
            input.version(1)?;
        }
        let (queue, pattern, attributes) = input.take_last()?;
        let key = (topic_name(topic)?, u64::from_be_bytes(*number));
        conversion.import.dirty.bindings.insert(key, Some(Binding { queue, pattern, attributes }));
    }
    Ok(())
}

fn copy_opaque_rows(conversion: &mut Conversion<'_>) -> Result<()> {
    let archive = conversion.archive;
    for row in archive.rows("opaque_rows", &[]) {
        let (key, value) = row?;
        let mut input = Input(&key);
        let kind = input.take()?;
        add_row(conversion, RowKey { kind, name: text(input.0)?.to_owned() }, value)?;
    }
    for (tree, kind) in [("tokens", RowKind::Token), ("schedules", RowKind::Schedule)] {
        for row in archive.rows(tree, &[]) {
            let (key, value) = row?;
            add_row(conversion, RowKey { kind, name: text(&key)?.to_owned() }, value)?;
        }
    }
    for row in archive.rows("labels", &[]) {
        let (key, value) = row?;
        add_row(conversion, RowKey::labels(QueueId(Input(&key).u32()?)), value)?;
    }
    for (id, value) in conversion.choices.old_directory.into_iter().flat_map(|directory| &directory.tokens) {
        add_row(conversion, RowKey::token(id), value.clone())?;
    }
    Ok(())
}

fn add_row(conversion: &mut Conversion<'_>, key: RowKey, value: Bytes) -> Result<()> {
    let has_lost_queue =
        key.labelled_queue().is_some_and(|id| !conversion.import.dirty.queues.contains_key(&id));
    if has_lost_queue || key.kind == RowKind::Token && !conversion.choices.keeps_tokens {
        return Ok(());
    }
    let thing = || format!("{:?} {}", key.kind, key.name).to_lowercase();
    key.validate(Some(&value))
        .map_err(|_| untranslatable(thing(), "its name or its value is not valid today"))?;
    let value = if key.kind == RowKind::Schedule {
        schedules::convert(conversion, &key.name, &value)?
    } else {
        value
    };
    conversion.import.dirty.opaque_rows.insert(key, Some(value));
    Ok(())
}

fn copy_producers(conversion: &mut Conversion<'_>) -> Result<()> {
    let archive = conversion.archive;
    if conversion.format < EarlyFormat::V13 {
        if ["transactions", "producers"].iter().any(|tree| archive.rows(tree, &[]).next().is_some()) {
            let note = "a publish or a transaction that the old server carried out is not recognized if it is repeated";
            conversion.note(note, "all producers".to_owned());
        }
        return Ok(());
    }
    let mut producers = BTreeMap::<_, Vec<u8>>::new();
    for row in archive.rows("producers", &[]) {
        let (key, page) = row?;
        let mut input = Input(&key);
        let owner = input.take::<&str>()?.into();
        let name = ProducerName { owner, id: ProducerId([input.u64()?, input.u64()?]) };
        producers.entry(name).or_default().extend_from_slice(&page);
    }
    for (name, value) in producers {
        conversion.import.dirty.producers.insert(name, Some(Input(&value).take_last()?));
    }
    Ok(())
}
