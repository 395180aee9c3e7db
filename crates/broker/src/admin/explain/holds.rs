//! Explains the pauses and rates of kinds and keys, and the messages that wait for a worker that can run them.

use bbq_api::proto::BlockedReason as Reason;
use bbq_types::{FairnessKey, Group, Hold, Pause, Sequence, Unhandled};

use super::{ExplainTarget, Explainer, TRACKED_SCAN_MAX, subject};
use crate::admin::explanation::{Explanation, pluralize, quote};
use crate::admin::holds::{self, HoldView};

/// The most holds that an explanation names.
const HOLDS_NAMED_MAX: usize = 3;

impl Explainer<'_> {
    /// `None` unless the kind or the key of a message is paused.
    pub(super) fn pause_of_message(&self, target: ExplainTarget) -> Option<Explanation> {
        let mut holds = target.groups().filter_map(|name| self.queue.hold(name));
        let (group, pause) = holds.find_map(|hold| Some((&hold.group, hold.pause_at(self.now)?)))?;
        let text =
            format!("{} waits because its {}.", subject(Some(target)), self.describe_pause(group, pause));
        Some(Explanation::new(Reason::Held, text, self.resume_advice(group)))
    }

    /// `None` unless the kind or the key of a message has a rate that is holding messages back.
    pub(super) fn rate_of_message(&self, target: ExplainTarget) -> Option<Explanation> {
        let is_used_up = |&name: &FairnessKey| {
            let state = self.queue.rate_of(name).zip(self.queue.arrival_time_of(name));
            state.is_some_and(|(rate, arrival)| rate.allowance(arrival, self.now) == 0)
        };
        let name = target.groups().find(is_used_up)?;
        let rate = self.queue.rate_of(name)?;
        let (whose, advice) = match self.queue.hold(name).filter(|hold| hold.rate.is_some()) {
            Some(Hold { group, .. }) => (group.to_string(), self.throttle_advice(group)),
            None => ("fairness key".to_owned(), self.key_rate_advice()),
        };
        let text = format!("{} waits because its {whose} has a rate of {rate}.", subject(Some(target)));
        Some(Explanation::new(Reason::Held, text, advice))
    }

    /// Explains ready messages that wait for the pause or the rate of a kind or key. That need not be their own, if
    /// they share a lane with such messages.
    pub(super) fn held(&self, target: Option<ExplainTarget>) -> Explanation {
        let name = self.name();
        let text = match target {
            Some(_) => format!("{} waits behind messages whose kind or key has a rate.", subject(target)),
            None => {
                format!("The ready messages of queue {name} wait for the pause or rate of their kind or key.")
            }
        };
        let advice = match self.largest_holds().first().map(|view| &view.hold) {
            Some(Hold { group, pause: Some(_), .. }) => self.resume_advice(group),
            Some(Hold { group, .. }) => self.throttle_advice(group),
            None => self.key_rate_advice(),
        };
        Explanation::new(Reason::Held, text, advice)
    }

    /// Names the holds with the most waiting messages, and the rate for each key.
    pub(super) fn add_holds(&self, explained: &mut Explanation) {
        let views = self.largest_holds();
        for HoldView { hold, waiting, .. } in views.iter().take(HOLDS_NAMED_MAX) {
            let state = match (hold.pause, hold.rate) {
                (Some(pause), _) => self.describe_pause(&hold.group, pause),
                (None, rate) => {
                    format!("{} has a rate of {}", hold.group, rate.map_or_default(|it| it.to_string()))
                }
            };
            let waiting = if *waiting == 0 {
                String::new()
            } else {
                format!(" and holds back {}", pluralize(*waiting, "message"))
            };
            explained.add_text(&format!("The {state}{waiting}."));
        }
        if views.len() > HOLDS_NAMED_MAX {
            let name = self.name();
            explained
                .add_text(&format!("`bbq backlog {name}` lists all {} such kinds and keys.", views.len()));
        }
        if explained.reason == Reason::Held
            && let Some(rate) = self.queue.settings().rate_limit_per_key
        {
            explained.add_text(&format!("Each fairness key has a rate of {rate}."));
        }
    }

    fn largest_holds(&self) -> Vec<HoldView> {
        let mut views = holds::list(self.queue, self.now);
        views.sort_by_key(|view| std::cmp::Reverse(view.waiting));
        views
    }

    fn describe_pause(&self, group: &Group, Pause { since, until }: Pause) -> String {
        let end = until.map_or_default(|until| format!(" (for another {})", self.remaining(until)));
        format!("{group} was paused {} ago{end}", self.age(since))
    }

    fn resume_advice(&self, group: &Group) -> String {
        format!("Resume it: `bbq queue resume {} {}`.", self.name(), flag_of(group))
    }

    fn throttle_advice(&self, group: &Group) -> String {
        let command = format!("bbq queue throttle {} RATE {}", self.name(), flag_of(group));
        format!("Wait, or change the rate: `{command}`; `none` removes it. More workers will not help.")
    }

    fn key_rate_advice(&self) -> String {
        let command = format!("bbq queue update {} --rate-per-key RATE", self.name());
        format!("Wait, or raise the rate: `{command}`. More workers will not help.")
    }

    /// `None` unless a resident message waits for a worker that can run it.
    pub(super) fn any_unhandled(&self) -> Option<Explanation> {
        let tracked = self.queue.tracked().take(TRACKED_SCAN_MAX);
        let unhandled = tracked.filter_map(|(&sequence, state)| Some((sequence, state.unhandled()?)));
        let (sequence, note) = unhandled.max_by_key(|(_, note)| note.at)?;
        Some(self.unhandled(sequence, note))
    }

    pub(super) fn unhandled(
        &self,
        sequence: Sequence,
        Unhandled { reason, consumer_name, at }: &Unhandled,
    ) -> Explanation {
        let worker = if consumer_name.is_empty() { "a worker" } else { consumer_name };
        let text = format!(
            "Message {sequence} waits for a worker that can run it: {} put it back {} ago, with {}.",
            worker.escape_debug(),
            self.age(*at),
            quote(reason),
        );
        let advice = format!(
            "Deploy a worker that knows such jobs, or delete them: `bbq failures {}` groups them.",
            self.name()
        );
        Explanation::new(Reason::Unhandled, text, advice)
    }
}

/// The flag that selects `group`, safe to paste into a shell.
fn flag_of(group: &Group) -> String {
    let (flag, text) = match group {
        Group::Kind(kind) => ("kind", kind),
        Group::Key { text, .. } => ("fairness-key", text),
    };
    if text.contains(char::is_control) {
        // An explanation is one line.
        return format!("--{flag}=$'{}'", text.as_bytes().escape_ascii());
    }
    format!("--{flag}={}", shlex::try_quote(text).unwrap_or_default())
}
