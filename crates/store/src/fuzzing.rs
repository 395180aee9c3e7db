//! Fuzz targets for the on-disk formats: journal segments, entries, keys, row values and backup files.
//!
//! Most targets recompute checksums first, because decoders must also be safe on corrupt data with a valid
//! checksum.

use bbq_types::Sequence;
use bytes::Bytes;

use crate::backup::fuzzing::RepairLevel;
pub use crate::backup::fuzzing::{alter_backup, alter_backup_state};
use crate::encoding::bitmap::Bitmap;
use crate::encoding::record::{self, DeliveryStates};
use crate::encoding::rows::{self, ChunkKey, PageKey};
use crate::encoding::{chunk, entry, opaque_row, page, page_bodies, producer, topic};
use crate::ids::tables;
use crate::{backup, journal};

/// Any journal entry that decodes must round-trip.
pub fn entries(bytes: &[u8]) {
    let Ok((now, commands)) = entry::decode(&Bytes::copy_from_slice(bytes)) else { return };
    let mut reencoded = entry::EntryBuilder::new(now);
    commands.iter().for_each(|command| reencoded.push(command));
    let record = Bytes::from(reencoded.into_record()).slice(entry::RECORD_HEADER_BYTES..);
    assert_eq!(entry::decode(&record), Ok((now, commands)));
}

/// Any chunk or sweep key that decodes must round-trip.
pub fn keys(bytes: &[u8]) {
    if let Ok(key) = ChunkKey::decode(bytes) {
        assert_eq!(key.encode(), bytes[..13]);
    }
    if let Ok((sub_queue, from)) = rows::decode_sweep_key(bytes) {
        assert_eq!(rows::sweep_key(sub_queue, from), bytes);
    }
}

/// Decodes a row of the state database. The input is a tree selector byte, a key length byte, the key and the
/// value.
pub fn records(bytes: &[u8]) {
    let [tree_selector, key_length, rest @ ..] = bytes else { return };
    let (key, value) = rest.split_at(usize::from(*key_length).min(rest.len()));
    if let Ok(page_key) = PageKey::decode(key) {
        pages(page_key, value);
    }
    // Each arm is one kind of row. Most inputs do not decode, which must not panic.
    match tree_selector % 7 {
        0 => {
            if let Ok(key) = ChunkKey::decode(key) {
                let value = chunk::with_checksum(value, key.first);
                let _ = record::decode(&value, key, &mut DeliveryStates::new());
                if let Ok(bitmap) = Bitmap::decode(&value, key.first) {
                    assert_eq!(Bitmap::decode(&bitmap.encode(), key.first), Ok(bitmap));
                }
            }
        }
        1 => {
            if let Ok((applied, engine)) = rows::decode_state(value) {
                let reencoded = rows::encode_state(applied, engine);
                assert_eq!(rows::decode_state(&reencoded), Ok((applied, engine)));
            }
        }
        2 => {
            if let Ok(record) = rows::decode_queue(key, value) {
                let reencoded = rows::encode_queue(&record);
                assert_eq!(rows::decode_queue(key, &reencoded), Ok(record));
            }
        }
        3 => _ = tables::check_row(key, value),
        4 => _ = (topic::decode_topic(key, value), opaque_row::decode(key, value)),
        5 => {
            if let Ok((binding_key, binding)) = topic::decode_binding(key, value) {
                let reencoded = topic::encode_binding(&binding);
                assert_eq!(
                    topic::decode_binding(&topic::binding_key(&binding_key), &reencoded),
                    Ok((binding_key, binding))
                );
            }
        }
        _ => _ = producer::decode_page(key, value).and_then(|page| producer::join_pages(vec![page])),
    }
}

/// Any page, copy of its messages or page record that decodes must round-trip.
fn pages(key: PageKey, value: &[u8]) {
    if let Ok(entries) = page::decode(&chunk::with_checksum(value, key.id), key.id) {
        assert_eq!(page::decode(&page::encode(key.id, &entries), key.id), Ok(entries));
    }
    if let Ok(copies) = page_bodies::decode(&chunk::with_checksum(value, key.id), key.id, |_| true) {
        assert_eq!(page_bodies::decode(&page_bodies::encode(key.id, &copies), key.id, |_| true), Ok(copies));
    }
    if let Ok((queue, record)) = page::decode_record(&key.encode(), value) {
        assert_eq!(page::decode_record(&key.encode(), &page::encode_record(&record)), Ok((queue, record)));
    }
}

/// Decodes a chunk with and without a valid checksum. All content ranges must be in bounds.
pub fn chunks(bytes: &[u8]) {
    let first = Sequence(1);
    let _ = (chunk::extent(bytes), chunk::decode(bytes, first));
    let value = chunk::with_checksum(bytes, first);
    if let Ok(decoded) = chunk::decode(&value, first) {
        let data_length = decoded.data(&value).len();
        for slot in &decoded.slots {
            match &slot.location {
                chunk::ContentLocation::Inline(range) => {
                    assert!(range.start <= range.end && range.end <= data_length);
                }
                chunk::ContentLocation::Parts { .. } => {}
            }
        }
        assert_eq!(
            decoded.slots.last().map(|slot| slot.sequence),
            chunk::extent(&value).ok().map(|extent| extent.last)
        );
    }
}

/// Corrupts one byte of a journal segment. The input is a position, an XOR mask and length-prefixed payloads.
pub fn journal(bytes: &[u8]) {
    let [position, flip, payloads @ ..] = bytes else { return };
    journal::fuzzing::segment(usize::from(*position), *flip, payloads);
}

/// Restores the input unchanged, then again after recomputing its checksums at each `RepairLevel`.
pub fn backup(bytes: &[u8]) {
    backup::fuzzing::restore(bytes);
    for level in [RepairLevel::File, RepairLevel::Rows] {
        let file = backup::fuzzing::repair_checksums(bytes, level);
        backup::fuzzing::restore(&file);
    }
}
