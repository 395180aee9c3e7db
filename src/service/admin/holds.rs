//! `UpdateHold` and `ListHolds`: the pause and the rate of one kind or one fairness key.

use bbq_broker::{ClockView, HoldChange, HoldView, PauseChange};
use bbq_types::{Group, Hold, Millis, Pause};
use tonic::Status;

use super::queue_settings::{parse_rate_limit, rate_limit_to_proto};
use crate::service::caller::{Caller, Permission};
use crate::service::status::InvalidField;
use crate::service::{Services, proto, validate, wire};

const PAUSE_MIN: Millis = Millis::seconds(1);
const PAUSE_MAX: Millis = Millis::seconds(365 * 24 * 60 * 60);

impl Services {
    pub(super) async fn change_hold(
        mut self,
        caller: &Caller,
        request: proto::UpdateHoldRequest,
    ) -> Result<proto::UpdateHoldResponse, Status> {
        let queue = validate::queue_name("queue", &request.queue)?;
        self.authorize(caller, &[Permission::Manage], &queue)?;
        let change = parse_change(&request)?;
        let group = parse_group(request.kind, request.fairness_key)?;
        caller.audit.set_request(&[group.to_string(), describe(change)]);
        let (old, new) = self.broker.update_hold(queue, group, change).await?;
        let changed = old != new.hold;
        Ok(proto::UpdateHoldResponse { hold: Some(hold_to_proto(new, self.broker.clock())), changed })
    }

    pub(super) async fn list_queue_holds(
        mut self,
        caller: &Caller,
        queue: &str,
    ) -> Result<proto::ListHoldsResponse, Status> {
        let queue = validate::queue_name("queue", queue)?;
        self.authorize(caller, &[Permission::Read], &queue)?;
        let holds = self.broker.holds(queue).await?.into_iter();
        Ok(proto::ListHoldsResponse {
            holds: holds.map(|it| hold_to_proto(it, self.broker.clock())).collect(),
        })
    }
}

fn parse_group(kind: String, key: String) -> Result<Group, InvalidField> {
    validate::kind("kind", &kind)?;
    match (kind.is_empty(), validate::hash_id("fairness_key", &key, validate::ORDERING_KEY_MAX)?) {
        (false, None) => Ok(Group::Kind(kind)),
        (true, Some(hash)) => Ok(Group::Key { text: key, hash: hash.into() }),
        (true, None) => Err(InvalidField::new(
            "kind",
            "set either kind or fairness_key; to pause or throttle the whole queue, use UpdateQueue",
        )),
        (false, Some(_)) => {
            Err(InvalidField::new("fairness_key", "cannot be combined with kind; a hold is for one of them"))
        }
    }
}

fn parse_change(request: &proto::UpdateHoldRequest) -> Result<HoldChange, InvalidField> {
    let pause = match (request.paused, request.pause_duration) {
        (None, None) => None,
        (Some(false), None) => Some(PauseChange::Resume),
        (Some(true), None) => Some(PauseChange::UntilResumed),
        (Some(true), duration) => {
            let checked = validate::duration_in("pause_duration", duration, PAUSE_MIN, PAUSE_MIN..=PAUSE_MAX);
            let problem = "must be 1s to 365days; leave it out to pause until a resume";
            Some(PauseChange::For(checked.map_err(|_| InvalidField::new("pause_duration", problem))?))
        }
        (Some(false) | None, Some(_)) => {
            return Err(InvalidField::new("pause_duration", "needs paused to be true"));
        }
    };
    let rate = match (request.rate_limit, request.remove_rate_limit) {
        (None, false) => None,
        (None, true) => Some(None),
        (Some(rate), false) => Some(Some(parse_rate_limit("rate_limit", rate)?)),
        (Some(_), true) => {
            return Err(InvalidField::new("remove_rate_limit", "cannot be combined with rate_limit"));
        }
    };
    if pause.is_none() && rate.is_none() {
        return Err(InvalidField::new(
            "paused",
            "nothing to change; set paused, rate_limit or remove_rate_limit",
        ));
    }
    Ok(HoldChange { pause, rate })
}

/// For the audit log.
fn describe(HoldChange { pause, rate }: HoldChange) -> String {
    let pause = pause.map(|pause| match pause {
        PauseChange::Resume => "resume".to_owned(),
        PauseChange::UntilResumed => "pause".to_owned(),
        PauseChange::For(duration) => format!("pause for {duration}"),
    });
    let rate = rate.map(|rate| rate.map_or_else(|| "no rate".to_owned(), |rate| format!("rate {rate}")));
    pause.into_iter().chain(rate).collect::<Vec<_>>().join(", ")
}

fn hold_to_proto(HoldView { hold, waiting, .. }: HoldView, clock: &ClockView) -> proto::Hold {
    let Hold { group, pause, rate } = hold;
    let (kind, fairness_key) = wire::group(group);
    let time = |at| wire::timestamp(clock.wall(at));
    proto::Hold {
        kind,
        fairness_key,
        paused_at: pause.map(|Pause { since, .. }| time(since)),
        paused_until: pause.and_then(|pause| pause.until).map(time),
        rate_limit: rate.map(rate_limit_to_proto),
        waiting,
    }
}
