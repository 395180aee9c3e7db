//! Generates the tables of settings in `docs/reference/settings.md`.
//!
//! The descriptions are the doc comments of the sections' structs, the defaults those of [`Config`].

use std::fmt::Write as _;
use std::fs;

use toml::{Table, Value};

use super::Config;
use crate::docgen::{check_or_update, root, server_files};

const BEGIN: &str = "<!-- settings:begin -->\n";
const TUNING: &str = "\n## Tuning\n\nThe defaults suit almost every server. Until 1.0, these settings \
                      [may change in a minor release](../operations/upgrading.md#unstable-parts).\n\n";
const TUNING_SECTIONS: [&str; 3] = ["store.", "quic.", "http2."];
/// Settings that only BBQ's own tests use.
const HIDDEN: [&str; 1] = ["broker.state_hashes"];
const END: &str = "<!-- settings:end -->";
/// More settings than this are more than an operator can survey. Derive a new limit from `memory` instead.
const SETTINGS_MAX: usize = 72;

/// A public field of a struct, as its source declares it.
struct Field {
    name: String,
    type_name: String,
    doc: String,
}

/// The fields of the section `struct_name` that are settings. `None` if that type is not a section.
fn fields_of(sources: &str, struct_name: &str) -> Option<Vec<Field>> {
    let (_, body) = sources.split_once(&format!("deny_unknown_fields)]\npub struct {struct_name} {{\n"))?;
    let mut fields = Vec::new();
    let mut doc = Vec::new();
    let mut is_skipped = false;
    for line in body.lines().take_while(|&line| line != "}").map(str::trim) {
        if let Some(text) = line.strip_prefix("/// ") {
            doc.push(text);
        } else if let Some((name, type_name)) =
            line.strip_prefix("pub ").and_then(|rest| rest.split_once(": "))
        {
            if !is_skipped {
                let type_name = type_name.trim_end_matches(',').to_owned();
                fields.push(Field { name: name.to_owned(), type_name, doc: doc.join(" ") });
            }
            (doc, is_skipped) = (Vec::new(), false);
        } else {
            is_skipped |= line == "#[serde(skip)]";
        }
    }
    Some(fields)
}

fn unit(Field { name, type_name, .. }: &Field) -> &'static str {
    let by_name = [
        ("_ms", "milliseconds"),
        ("_bytes", "bytes"),
        ("_bytes_per_second", "bytes a second"),
        ("_version", "number"),
    ];
    let by_type = [
        ("Vec<", "list"),
        ("Quotas", "table"),
        ("PathBuf", "path"),
        ("Addr", "address"),
        ("Memory", "size"),
        ("bool", "true or false"),
        ("usize", "count"),
        ("u32", "count"),
        ("u64", "count"),
    ];
    let by_name = by_name.into_iter().find(|(suffix, _)| name.ends_with(suffix));
    by_name
        .or_else(|| by_type.into_iter().find(|(part, _)| type_name.contains(part)))
        .map_or("text", |it| it.1)
}

/// Appends a row for each setting of `fields`, whose keys start with `prefix`.
fn write_rows(rows: &mut Vec<String>, sources: &str, prefix: &str, fields: Vec<Field>, defaults: &Table) {
    for field in fields {
        let key = format!("{prefix}{}", field.name);
        let default = defaults.get(&field.name);
        let section = fields_of(sources, field.type_name.rsplit("::").next().unwrap());
        if let (Some(fields), Some(Value::Table(defaults))) = (section, default) {
            write_rows(rows, sources, &format!("{key}."), fields, defaults);
            continue;
        }
        assert!(!field.doc.is_empty(), "{key} has no doc comment");
        let default = default.map_or_else(|| "unset".to_owned(), |value| format!("`{value}`"));
        rows.push(format!("| `{key}` | {} | {default} | {} |", unit(&field), field.doc));
    }
}

fn has_key(row: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| row.starts_with(&format!("| `{prefix}")))
}

fn table(rows: &[String]) -> String {
    let mut table = "| key | unit | default | meaning |\n|---|---|---|---|\n".to_owned();
    for row in rows {
        writeln!(table, "{row}").unwrap();
    }
    table
}

fn key_count(table: &Table) -> usize {
    table.values().map(|value| value.as_table().map_or(1, Table::len)).sum()
}

#[test]
fn the_settings_page_is_current_and_short() {
    let root = root();
    let sources: String = server_files().iter().map(|path| fs::read_to_string(path).unwrap()).collect();
    let mut rows = Vec::new();
    let defaults = Table::try_from(Config::default()).unwrap();
    write_rows(&mut rows, &sources, "", fields_of(&sources, "Config").unwrap(), &defaults);
    assert!((key_count(&defaults)..=SETTINGS_MAX).contains(&rows.len()), "{} settings", rows.len());
    rows.retain(|row| !has_key(row, &HIDDEN));
    let (tuning, stable): (Vec<_>, Vec<_>) = rows.into_iter().partition(|row| has_key(row, &TUNING_SECTIONS));

    let path = "docs/reference/settings.md";
    let page = fs::read_to_string(root.join(path)).unwrap();
    let (before, rest) = page.split_once(BEGIN).expect("the start marker is missing");
    let (_, after) = rest.split_once(END).expect("the end marker is missing");
    check_or_update(path, &[before, BEGIN, &table(&stable), TUNING, &table(&tuning), END, after].concat());
}
