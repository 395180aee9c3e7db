//! The encoding of a queue's labels, in the `SetLabels` command and as a row of the `labels` tree. They have a
//! row of their own, because together with the queue's row they could exceed the limit on a value in sled.
//!
//! ```text
//! key       | queue u32 |
//! value     | list of: key, value |      in key order; a queue without labels has no row
//! ```

use bbq_types::{Labels, QueueId};

use super::{Input, Malformed, put_bytes, put_varint, read_list, to_u64};

pub(crate) fn put_labels(out: &mut Vec<u8>, labels: &Labels) {
    put_varint(out, to_u64(labels.len()));
    for (key, value) in labels.iter() {
        put_bytes(out, key.as_bytes());
        put_bytes(out, value.as_bytes());
    }
}

pub(crate) fn read_labels(input: &mut Input<'_>) -> Result<Labels, Malformed> {
    let pairs: Vec<_> =
        read_list(input, 2, |input| Ok((input.text()?.to_owned(), input.text()?.to_owned())))?;
    if !pairs.is_sorted_by(|earlier, later| earlier.0 < later.0) {
        return Err(Malformed("the labels are out of order"));
    }
    Labels::new(pairs.into_iter().collect()).map_err(|_| Malformed("the labels exceed a limit"))
}

/// The value of a row; `None` if the row must be deleted.
pub(crate) fn encode(labels: &Labels) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    put_labels(&mut out, labels);
    (!labels.is_empty()).then_some(out)
}

pub(crate) fn decode(key: &[u8], value: &[u8]) -> Result<(QueueId, Labels), Malformed> {
    let mut input = Input::new(value);
    let labels = read_labels(&mut input)?;
    input.finish()?;
    Ok((QueueId(Input::new(key).u32()?), labels))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::chunk::VALUE_BYTES_MAX;

    #[test]
    fn a_row_matches_golden_bytes_and_round_trips() {
        let labels = Labels::new([("a".into(), "xy".into()), ("b".into(), String::new())].into()).unwrap();
        let golden = [2, 1, b'a', 2, b'x', b'y', 1, b'b', 0];
        assert_eq!(encode(&labels).unwrap(), golden);
        assert_eq!(decode(&[0, 0, 0, 7], &golden), Ok((QueueId(7), labels)));
        assert!(decode(&[0, 0, 0, 7], &[2, 1, b'b', 0, 1, b'a', 0]).is_err());
        assert_eq!(encode(&Labels::default()), None);
    }

    #[test]
    fn the_largest_labels_fit_into_a_value() {
        let (key, value) = ("k".repeat(512), "v".repeat(Labels::BYTES_MAX - 512 - 8));
        assert!(encode(&Labels::new([(key, value)].into()).unwrap()).unwrap().len() <= VALUE_BYTES_MAX);
    }
}
