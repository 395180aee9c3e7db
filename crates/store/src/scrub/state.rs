//! Scrubs the blob files and the rows of the state database.
//!
//! Each step takes the database anew and releases it before it pauses, so a compaction can swap it meanwhile.

use std::ops::Bound;

use sled::IVec;

use super::pacer::{Pacer, STEP_BYTES, ScrubError, evict};
use crate::blobs;
use crate::blobs::format::Pointer;
use crate::encoding::rows::PageKey;
use crate::encoding::{chunk, to_u64};
use crate::error::{ReadError, catch_panic};
use crate::state::shared::SharedStateDb;
use crate::state::{StateDb, chunk_key, corrupt, invalid_key, pages};

/// The bytes charged to the rate per row beyond its size, because small rows cost mostly processor time.
const ROW_OVERHEAD_BYTES: u64 = 100;

/// Verifies the index and the live values of each blob file that exists when the check begins.
pub(super) fn verify_blob_files(shared: &SharedStateDb, pacer: &mut Pacer) -> Result<(), ScrubError> {
    let last_file = catch_panic(|| shared.get()?.last_blob_file())?;
    let mut from = 0;
    let mut first_bad_value = None;
    while let Some(file) = catch_panic(|| verify_next_file(&*shared.get()?, from, last_file))? {
        for error in &file.bad_values {
            if let Some(key) = error.bad_value() {
                shared.damage.add_bad_key(key);
            }
            first_bad_value.get_or_insert_with(|| error.to_string());
        }
        pacer.record_read(file.bytes_read)?;
        from = file.number + 1;
    }
    first_bad_value.map_or(Ok(()), |error| Err(ScrubError::BadValue(error)))
}

#[derive(Default)]
struct VerifiedFile {
    number: u64,
    bytes_read: u64,
    bad_values: Vec<ReadError>,
}

/// Verifies the first file in use from `from` to `last`.
fn verify_next_file(state: &StateDb, from: u64, last: u64) -> Result<Option<VerifiedFile>, ReadError> {
    let mut keys = state.meta.range(blobs::file_key(from)..=blobs::file_key(u64::MAX)).keys();
    let file = keys.next().transpose()?.and_then(|key| key.last_chunk().copied()).map(u64::from_be_bytes);
    let Some(file) = file.filter(|&file| file <= last) else { return Ok(None) };
    let path = state.blobs.path(file);
    evict(&path);
    let verified = verify_file(state, file);
    // Do not displace what the server has cached for itself.
    evict(&path);
    // Garbage collection removes a file's row before the file, and never reuses its number.
    if !state.meta.contains_key(blobs::file_key(file))? {
        return Ok(Some(VerifiedFile { number: file, ..VerifiedFile::default() }));
    }
    verified.map(Some)
}

fn verify_file(state: &StateDb, file: u64) -> Result<VerifiedFile, ReadError> {
    let mut bad_values = Vec::new();
    let (keys, values_bytes) = match state.blobs.read_index(file) {
        // The repair of the index verifies the values.
        Err(error) if error.bad_value().is_some() => {
            bad_values.push(error);
            (Vec::new(), 0)
        }
        index => index?,
    };
    for key in &keys {
        let pointer = state.tree_for_key(key).get(key)?.and_then(|row| Pointer::decode(key, &row));
        if let Some(pointer) = pointer.filter(|pointer| pointer.file == file) {
            match state.blobs.read(key, &pointer) {
                Err(error) if error.bad_value().is_some() => bad_values.push(error),
                read => drop(read?),
            }
        }
    }
    Ok(VerifiedFile {
        number: file,
        bytes_read: values_bytes + to_u64(keys.len()) * ROW_OVERHEAD_BYTES,
        bad_values,
    })
}

/// Reads every row, which makes sled verify each page that it has not cached. Also verifies the messages and
/// pages that are stored inline, and the bitmaps, which the server may not read for a long time.
pub(super) fn verify_rows(shared: &SharedStateDb, pacer: &mut Pacer) -> Result<(), ScrubError> {
    let tree_names =
        || Ok::<_, ReadError>(shared.get()?.trees()?.into_iter().map(|(name, _)| name).collect());
    let names: Vec<String> = catch_panic(tree_names)?;
    for name in names {
        let mut from = Some(IVec::default());
        while let Some(key) = from {
            let (bytes, next) = catch_panic(|| verify_some_rows(&*shared.get()?, &name, key))?;
            pacer.record_read(bytes)?;
            from = next;
        }
    }
    Ok(())
}

/// Verifies a step's worth of rows. Returns their size and the key to continue from, if any.
fn verify_some_rows(state: &StateDb, name: &str, from: IVec) -> Result<(u64, Option<IVec>), ReadError> {
    let message_tree = ["chunks", "parts", "paged"].into_iter().find(|tree| *tree == name);
    let mut bytes = 0;
    for row in state.tree(name)?.range::<IVec, _>((Bound::Included(from), Bound::Unbounded)) {
        let (key, value) = row?;
        if bytes >= STEP_BYTES {
            return Ok((bytes, Some(key)));
        }
        bytes += to_u64(key.len() + value.len()) + ROW_OVERHEAD_BYTES;
        let is_inline = || Pointer::decode(&key, &value).is_none();
        if matches!(name, "pages" | "page_bodies") && is_inline() {
            let key = PageKey::decode(key.get(..PageKey::BYTES).unwrap_or(&key)).map_err(invalid_key)?;
            chunk::verify_checksum(&value, key.id).map_err(|malformed| pages::damaged(key, malformed))?;
        } else if let Some(tree) = message_tree
            && is_inline()
        {
            let key = chunk_key(&key)?;
            chunk::verify_checksum(&value, key.first).map_err(|malformed| corrupt(tree, key, malformed))?;
        }
    }
    Ok((bytes, None))
}
