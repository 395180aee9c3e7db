//! Generates `docs/reference/errors.md`, and checks the table of reasons against the source.

use std::fs;

use bbq_api::reason::{Reason, Spec, code_name};

use super::{check_or_update, server_files};

const HEADER: &str = "\
# Errors

<!-- Generated from crates/api/src/reason.rs. Do not edit. -->

An error has a gRPC code, a human-readable message, and a `google.rpc.ErrorInfo` with the domain `bbq.v1` and
one of the reasons below. Reasons are stable, so branch on them and not on the message.
[The protocol](protocol.md#errors) says when to repeat a call, and [Limits](limits.md) has the figure behind each limit.

`ErrorInfo.metadata` always has `applied`: `no` if the call certainly changed nothing, otherwise `unknown`. Read
it from the error, because a call that works in steps, such as Redrive, reports `unknown` with any reason.

The details column lists the other keys that `ErrorInfo.metadata` can have, where `key` is the setting behind a
limit, and whether the error has a `RetryInfo`. An error about one field also has a `BadRequest`.

| reason | code | applied | meaning | what to do | details |
|---|---|---|---|---|---|
";

#[test]
fn the_errors_page_is_current() {
    let row = |reason: &Reason| {
        let Spec { name, code, applied, retry_ms, metadata, meaning, action } = reason.spec();
        let keys = metadata.iter().map(|key| format!("`{key}`"));
        let details: Vec<_> = keys.chain(retry_ms.map(|_| "RetryInfo".to_owned())).collect();
        let code = code_name(code);
        let applied = applied.as_str();
        format!("| `{name}` | {code} | {applied} | {meaning} | {action} | {} |\n", details.join(", "))
    };
    let rows: String = Reason::ALL.iter().map(row).collect();
    check_or_update("docs/reference/errors.md", &format!("{HEADER}{rows}"));
}

/// Together, the two checks make the table list exactly the reasons that the server can send.
#[test]
fn every_reason_is_used_and_no_other_file_builds_error_details() {
    let mut sources = String::new();
    for path in server_files().iter().filter(|path| !path.ends_with("src/reason.rs")) {
        let text = fs::read_to_string(path).unwrap();
        assert!(!text.contains("with_error_details"), "{} must use `Reason`", path.display());
        sources += &text;
    }
    for reason in Reason::ALL {
        assert!(sources.contains(&format!("Reason::{reason:?}")), "{reason:?} is never sent");
    }
}
