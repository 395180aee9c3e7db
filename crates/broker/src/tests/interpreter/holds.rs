//! The lines that pause or throttle a kind or a fairness key.

use bbq_types::{Group, RateLimit};
use xxhash_rust::xxh3::xxh3_128;

use super::script::{Outcome, Reply, Script};
use super::syntax::{list, parse_duration, parse_rate};
use crate::{HoldChange, PauseChange};

/// Parses `%kind` or `&key`.
fn parse_group(word: &str) -> Group {
    match word.split_at(1) {
        ("%", kind) => Group::Kind(kind.to_owned()),
        ("&", key) => Group::Key { text: key.to_owned(), hash: xxh3_128(key.as_bytes()).into() },
        _ => panic!("not a kind or key: {word}"),
    }
}

impl Script {
    pub(super) async fn hold(&mut self, queue: &str, group: &str, words: &[&str]) -> Outcome {
        let pause = |change| HoldChange { pause: Some(change), rate: None };
        let rate = |limit: Option<RateLimit>| HoldChange { pause: None, rate: Some(limit) };
        let change = match words {
            ["paused"] => pause(PauseChange::UntilResumed),
            ["paused", duration] => pause(PauseChange::For(parse_duration(duration))),
            ["resumed"] => pause(PauseChange::Resume),
            ["unlimited"] => rate(None),
            [limit] => rate(Some(parse_rate(limit))),
            _ => panic!("not a hold: {words:?}"),
        };
        self.handle().update_hold(queue.parse().unwrap(), parse_group(group), change).await?;
        Ok(Reply::ok())
    }

    pub(super) async fn holds(&mut self, queue: &str) -> Outcome {
        let views = self.handle().holds(queue.parse().unwrap()).await?;
        Ok(Reply::Required(list(views.iter().map(|view| match &view.hold.group {
            Group::Kind(kind) => format!("%{kind}:{}", view.waiting),
            Group::Key { text, .. } => format!("&{text}:{}", view.waiting),
        }))))
    }
}
