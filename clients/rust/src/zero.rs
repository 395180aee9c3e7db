//! The JSON values that a worker ignores in a field that it does not know; see "Jobs of another version" in
//! docs/reference/tasks.md.

use std::collections::HashSet;

use serde_ignored::Path;
use serde_json::Value;

/// The zero of Go's `time.Time`.
const ZERO_TIME: &str = "0001-01-01T00:00:00Z";

pub(crate) fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty() || text == ZERO_TIME,
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_zero),
    }
}

/// Whether `root` certainly has a zero at `path`.
pub(crate) fn is_zero_at(root: &Value, path: &Path<'_>) -> bool {
    let values = values_at(root, path);
    !values.is_empty() && values.into_iter().all(is_zero)
}

/// Each value that `path` can mean. A path leaves out the name of an enum's variant, so each of its steps may
/// pass through objects that have a single key.
fn values_at<'a>(root: &'a Value, path: &Path<'_>) -> Vec<&'a Value> {
    let containers = |parent| {
        // Repeats would multiply at each step.
        let mut seen = HashSet::new();
        let all = values_at(root, parent).into_iter().flat_map(with_variant_contents);
        all.filter(move |value| seen.insert(std::ptr::from_ref(*value)))
    };
    match path {
        Path::Root => vec![root],
        Path::Seq { parent, index } => containers(parent).filter_map(|list| list.get(index)).collect(),
        Path::Map { parent, key } => containers(parent).filter_map(|object| object.get(key)).collect(),
        Path::Some { parent } | Path::NewtypeStruct { parent } | Path::NewtypeVariant { parent } => {
            values_at(root, parent)
        }
    }
}

fn with_variant_contents(value: &Value) -> impl Iterator<Item = &Value> {
    std::iter::successors(Some(value), |outer| outer.as_object().filter(|it| it.len() == 1)?.values().next())
}
