//! `bbq queue pause|resume` for one kind or fairness key, and `bbq queue throttle`.

use std::time::Duration;

use anyhow::{Result, bail};
use bbq_client::{Client, proto};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use serde_json::{Map, Value};

use crate::argument::{RATE_MAX, Rate, Switch, integer, rate, to_proto_duration};
use crate::output::{Output, print_stderr};
use crate::record::{format_timestamp, json_object, text_json};
use crate::settings::{format_rate, rate_json};

/// The most kinds or keys that one call lists.
pub(super) const GROUPS_MAX: u32 = 1000;
/// The most of them that a hint names.
const GROUPS_NAMED_MAX: usize = 10;

/// Selects one kind or one fairness key.
#[derive(Debug, Args)]
#[group(id = "group", multiple = false)]
pub struct GroupArgs {
    /// Only the messages of this kind
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    kind: Option<String>,
    /// Only the messages with this fairness key
    #[arg(long, value_name = "KEY", value_parser = NonEmptyStringValueParser::new())]
    fairness_key: Option<String>,
}

#[derive(Debug, Args)]
pub struct ThrottleArgs {
    /// The queue
    name: String,
    /// The rate across all consumers, such as 5/s, 100/m or 10/15m; none removes it
    #[arg(value_parser = rate, allow_hyphen_values = true)]
    rate: Switch<Rate>,
    #[command(flatten)]
    group: GroupArgs,
    /// How many messages the rate lets through at once after an idle time [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = integer::<u32>(1..=RATE_MAX), allow_negative_numbers = true)]
    burst: Option<u32>,
}

impl GroupArgs {
    pub(super) fn is_set(&self) -> bool {
        self.kind.is_some() || self.fairness_key.is_some()
    }

    fn into_request(self, queue: String) -> proto::UpdateHoldRequest {
        let kind = self.kind.unwrap_or_default();
        let fairness_key = self.fairness_key.unwrap_or_default();
        proto::UpdateHoldRequest { queue, kind, fairness_key, ..Default::default() }
    }

    pub(super) async fn pause(
        self,
        client: &Client,
        queue: String,
        duration: Option<Duration>,
        output: &mut Output,
    ) -> Result<()> {
        let pause_duration = duration.map(to_proto_duration);
        let request =
            proto::UpdateHoldRequest { paused: Some(true), pause_duration, ..self.into_request(queue) };
        update(client, request, output).await
    }

    pub(super) async fn resume(self, client: &Client, queue: String, output: &mut Output) -> Result<()> {
        update(client, proto::UpdateHoldRequest { paused: Some(false), ..self.into_request(queue) }, output)
            .await
    }
}

impl ThrottleArgs {
    pub(super) async fn run(self, client: &Client, output: &mut Output) -> Result<()> {
        let Self { name, rate, group, burst } = self;
        if !group.is_set() {
            bail!(
                "give --kind or --fairness-key; `bbq queue update {name} --rate RATE` throttles the whole queue, and \
                 --rate-per-key each key"
            );
        }
        let mut request = group.into_request(name);
        match (rate, burst) {
            (Switch::Off, None) => request.remove_rate_limit = true,
            (Switch::Off, Some(_)) => bail!("a rate of none has no burst; leave out the burst"),
            (Switch::On(Rate { messages, period }), burst) => {
                request.rate_limit =
                    Some(proto::RateLimit::new(messages, period).with_burst(burst.unwrap_or_default()));
            }
        }
        update(client, request, output).await
    }
}

async fn update(client: &Client, request: proto::UpdateHoldRequest, output: &mut Output) -> Result<()> {
    let queue = request.queue.clone();
    let is_release = request.paused == Some(false) || request.remove_rate_limit;
    let proto::UpdateHoldResponse { hold, changed } = client.update_hold(request).await?;
    let hold = hold.unwrap_or_default();
    let verb = if changed { "is now" } else { "was already" };
    let state = Some(hold_state(&hold)).filter(|state| !state.is_empty());
    let state = state.unwrap_or_else(|| "neither paused nor throttled".to_owned());
    let mut json = hold_json(&hold);
    json.extend(json_object([("queue", queue.as_str().into()), ("changed", changed.into())]));
    let group = group_text(&hold.kind, &hold.fairness_key);
    output.print_result(format_args!("{group} of queue {queue} {verb} {state}"), &json.into())?;
    if !is_release {
        warn_if_unknown(client, &queue, &hold).await;
    } else if !changed {
        warn_of_remaining_holds(client, &queue).await;
    }
    Ok(())
}

/// Warns if no message has the kind or key of `hold`, because a misspelled name would stop nothing.
async fn warn_if_unknown(client: &Client, queue: &str, hold: &proto::Hold) {
    // A large queue is only sampled, which proves nothing and takes a while.
    let stats = client.get_queue(queue).await.ok().and_then(|queue| queue.stats).unwrap_or_default();
    if stats.ready + stats.scheduled + stats.retrying > 16_000 {
        return;
    }
    let Ok(backlogs) = client.backlogs(queue, GROUPS_MAX).await else { return };
    let (noun, listed) = if hold.kind.is_empty() { ("key", backlogs.keys) } else { ("kind", backlogs.kinds) };
    let is_held = |it: &proto::Backlog| it.kind == hold.kind && it.fairness_key == hold.fairness_key;
    if backlogs.estimated || listed.len() >= GROUPS_MAX as usize || listed.iter().any(is_held) {
        return;
    }
    let names: Vec<_> =
        listed.iter().take(GROUPS_NAMED_MAX).map(|it| format!("{:?}", group_name(it))).collect();
    let others =
        if names.is_empty() { String::new() } else { format!("; its messages have {}", names.join(", ")) };
    print_stderr(format_args!("no message of {queue} has this {noun} now{others}"));
}

/// Mentions the kinds and keys that are still held, after a command that the user may have meant for them.
pub(super) async fn warn_of_remaining_holds(client: &Client, queue: &str) {
    for hold in client.holds(queue).await.unwrap_or_default().iter().take(GROUPS_NAMED_MAX) {
        print_stderr(format_args!("{} is {}", group_text(&hold.kind, &hold.fairness_key), hold_state(hold)));
    }
}

/// The kind or key of a backlog.
pub(super) fn group_name(backlog: &proto::Backlog) -> String {
    [&backlog.kind, &backlog.fairness_key, &backlog.ordering_key].map(String::as_str).concat()
}

/// Names a kind or, if that is empty, a fairness key.
pub(super) fn group_text(kind: &str, fairness_key: &str) -> String {
    if kind.is_empty() { format!("fairness key {fairness_key:?}") } else { format!("kind {kind:?}") }
}

/// For example, `paused and throttled to 5/s`. Empty for a hold that has ended.
pub(super) fn hold_state(hold: &proto::Hold) -> String {
    let until = format_timestamp(hold.paused_until).map_or_default(|until| format!(" until {until}"));
    let pause = hold.paused_at.map(|_| format!("paused{until}"));
    let rate = hold.rate_limit.map(|limit| {
        let burst = if limit.burst > 1 { format!(" with a burst of {}", limit.burst) } else { String::new() };
        format!("throttled to {}{burst}", format_rate(limit))
    });
    pause.into_iter().chain(rate).collect::<Vec<_>>().join(" and ")
}

pub(super) fn hold_json(hold: &proto::Hold) -> Map<String, Value> {
    json_object([
        ("kind", text_json(&hold.kind)),
        ("fairness_key", text_json(&hold.fairness_key)),
        ("paused_at", format_timestamp(hold.paused_at).into()),
        ("paused_until", format_timestamp(hold.paused_until).into()),
        ("rate_limit", hold.rate_limit.map(rate_json).into()),
    ])
}
