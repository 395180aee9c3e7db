//! The calls on cron schedules.
//!
//! Invariant: a change needs the MANAGE permission on the schedule's queue, and a read needs READ. A schedule whose queue the
//! caller may not see does not exist for that caller, except that its name is taken.

use bbq_broker::{
    BrokerError, CronSchedule, MissedPolicy, PageRequest, ScheduleSpec, Timetable, TimetableError,
};
use bbq_types::{DELAY_MAX, Millis, NameError, QueueName, ScheduleName};
use prost::Message as _;
use tonic::Status;

use super::run_mode;
use super::tokens::permissions_where;
use crate::service::caller::{Caller, Permission};
use crate::service::status::InvalidField;
use crate::service::validate::{PAGE_BYTES_MAX, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX};
use crate::service::{Services, proto, validate, wire};

const TEXT_BYTES_MAX: usize = 256;
/// Keeps a schedule's row in the store below 32 KiB.
const MESSAGE_BYTES_MAX: usize = 16 << 10;
/// Long enough for an election or a restart.
const MISSED_AFTER_DEFAULT: Millis = Millis::seconds(10);
/// The number of schedules fetched per broker request while listing.
const LIST_BATCH_SIZE: usize = 256;
/// The most schedules that the revocation of a token names.
const NAMED_MAX: usize = 1000;
/// How often an update starts over because another one came between its read and its write.
const UPDATE_TRIES_MAX: usize = 16;

impl Services {
    pub(super) async fn add_schedule(
        &mut self,
        caller: &Caller,
        request: proto::CreateScheduleRequest,
    ) -> Result<proto::Schedule, Status> {
        let name = parse_name(caller, &request.name)?;
        let spec = self.parse_spec(caller, &name, request.spec.unwrap_or_default())?;
        let mode = run_mode(caller, request.validate_only, describe(&spec));
        validate::settled_clock(self.broker.clock())?;
        Ok(to_proto(
            caller,
            &name,
            self.broker
                .put_schedule(name.clone(), spec, caller.identity.token_id.clone(), None, mode)
                .await?,
        ))
    }

    pub(super) async fn describe_schedule(
        &mut self,
        caller: &Caller,
        name: &str,
    ) -> Result<proto::Schedule, Status> {
        let name = parse_name(caller, name)?;
        Ok(to_proto(caller, &name, self.authorized_schedule(caller, Permission::Read, &name).await?))
    }

    pub(super) async fn change_schedule(
        &mut self,
        caller: &Caller,
        request: proto::UpdateScheduleRequest,
    ) -> Result<proto::Schedule, Status> {
        let name = parse_name(caller, &request.name)?;
        let new = request.spec.unwrap_or_default();
        let paths = request.update_mask.unwrap_or_default().paths;
        for _ in 0..UPDATE_TRIES_MAX {
            let old = match self.broker.schedule(name.clone()).await {
                Err(BrokerError::NoSchedule(_)) if request.allow_missing => None,
                // The name is taken by a schedule that the caller may not see.
                Ok(old) if request.allow_missing && !caller.can_see(&old.spec.queue) => {
                    self.parse_spec(caller, &name, new)?;
                    let message = format!(
                        "schedule {name} already exists for a queue that you may not see; choose another name"
                    );
                    return Err(bbq_api::status::redacted(
                        &BrokerError::ScheduleExists(name).into(),
                        message,
                    ));
                }
                old => Some(self.authorize_schedule(caller, Permission::Manage, &name, old?)?.spec),
            };
            let spec = match &old {
                None => new.clone(),
                // A declaration replaces everything, but never undoes an operator's pause.
                Some(old) if request.allow_missing && paths.is_empty() => {
                    proto::ScheduleSpec { paused: old.paused || new.paused, ..new.clone() }
                }
                Some(old) => merge(spec_to_proto(old), &new, &paths)?,
            };
            let spec = self.parse_spec(caller, &name, spec)?;
            let mode = run_mode(caller, request.validate_only, describe(&spec));
            validate::settled_clock(self.broker.clock())?;
            match self
                .broker
                .put_schedule(name.clone(), spec, caller.identity.token_id.clone(), old, mode)
                .await
            {
                // Another call has created, changed or deleted the schedule since the read.
                Err(BrokerError::ScheduleExists(_) | BrokerError::NoSchedule(_)) => {}
                result => return Ok(to_proto(caller, &name, result?)),
            }
        }
        Err(BrokerError::StoreBehind.into())
    }

    pub(super) async fn remove_schedule(&mut self, caller: &Caller, name: &str) -> Result<(), Status> {
        let name = parse_name(caller, name)?;
        let queue = self.authorized_schedule(caller, Permission::Manage, &name).await?.spec.queue;
        Ok(self.broker.delete_schedule(name, queue).await?)
    }

    pub(super) async fn run_schedule_now(
        &mut self,
        caller: &Caller,
        name: &str,
    ) -> Result<proto::RunScheduleResponse, Status> {
        let name = parse_name(caller, name)?;
        let queue = self.authorized_schedule(caller, Permission::Manage, &name).await?.spec.queue;
        let message = self.broker.schedule_message(name, queue.clone()).await?;
        let published = self.broker.publish(queue, vec![message]).await?;
        let (sequence, duplicate) = published.sequences(1).next().unwrap_or_default();
        Ok(proto::RunScheduleResponse { sequence: sequence.0, duplicate })
    }

    pub(super) async fn list_visible_schedules(
        mut self,
        caller: &Caller,
        request: proto::ListSchedulesRequest,
    ) -> Result<proto::ListSchedulesResponse, Status> {
        let page_size = validate::bounded("page_size", request.page_size, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX)?;
        let queue = self.authorize_optional(caller, &[Permission::Read], &request.queue)?;
        // The token is the last name of the previous page, so it reveals no schedule that the caller may not see.
        let mut from = Some(match request.page_token.as_str() {
            "" => String::new(),
            token => format!("{}\0", parse_field("page_token", token)?),
        });
        let mut schedules = Vec::<proto::Schedule>::new();
        let mut bytes = 0;
        while let Some(first) = from {
            let page = self
                .broker
                .schedules(PageRequest { from: first, count: LIST_BATCH_SIZE }, queue.clone())
                .await?;
            for (name, schedule) in page.items {
                if !caller.identity.allows(Permission::Read, schedule.spec.queue.as_str()) {
                    continue;
                }
                let schedule = to_proto(caller, &name, schedule);
                bytes += schedule.encoded_len();
                if schedules.len() as u64 == u64::from(page_size) || bytes > PAGE_BYTES_MAX {
                    let next_page_token = schedules.last().map_or_default(|last| last.name.clone());
                    return Ok(proto::ListSchedulesResponse { schedules, next_page_token });
                }
                schedules.push(schedule);
            }
            from = page.next.map(|next| next.to_string());
        }
        Ok(proto::ListSchedulesResponse { schedules, next_page_token: String::new() })
    }

    /// The names of the schedules that the token `id` has last created or changed.
    pub(super) async fn schedules_of(self, id: &str) -> Result<Vec<String>, Status> {
        let mut names = Vec::new();
        let mut from = Some(String::new());
        while names.len() < NAMED_MAX
            && let Some(first) = from
        {
            let page =
                self.broker.schedules(PageRequest { from: first, count: LIST_BATCH_SIZE }, None).await?;
            let own = page.items.into_iter().filter(|(_, schedule)| schedule.author == id);
            names.extend(own.map(|(name, _)| name.to_string()));
            from = page.next.map(|next| next.to_string());
        }
        names.truncate(NAMED_MAX);
        Ok(names)
    }

    async fn authorized_schedule(
        &mut self,
        caller: &Caller,
        permission: Permission,
        name: &ScheduleName,
    ) -> Result<CronSchedule, Status> {
        let schedule = self.broker.schedule(name.clone()).await?;
        self.authorize_schedule(caller, permission, name, schedule)
    }

    fn authorize_schedule(
        &mut self,
        caller: &Caller,
        permission: Permission,
        name: &ScheduleName,
        schedule: CronSchedule,
    ) -> Result<CronSchedule, Status> {
        if !caller.can_see(&schedule.spec.queue) {
            return Err(BrokerError::NoSchedule(name.clone()).into());
        }
        self.authorize_target(caller, permission, name, &schedule.spec.queue)?;
        Ok(schedule)
    }

    fn authorize_target(
        &mut self,
        caller: &Caller,
        permission: Permission,
        name: &ScheduleName,
        queue: &QueueName,
    ) -> Result<(), Status> {
        let result = self.authorize(caller, &[permission], queue);
        caller.audit.set_object(name.as_str());
        result
    }

    /// Validates a configuration, and authorizes the caller for its queue.
    fn parse_spec(
        &mut self,
        caller: &Caller,
        name: &ScheduleName,
        spec: proto::ScheduleSpec,
    ) -> Result<ScheduleSpec, Status> {
        let proto::ScheduleSpec { cron, time_zone, queue, message, missed, missed_after, paused } = spec;
        let queue = validate::queue_name("spec.queue", &queue)?;
        if queue.namespace() != name.namespace() {
            let problem = format!(
                "{queue} must be in the same namespace as the schedule {name}; give both the same part before the '/'"
            );
            return Err(InvalidField::new("spec.queue", problem).into());
        }
        // Who may use such a name depends on who creates the queue, which can change before a time fires.
        if queue.without_dead_letter_suffix().is_some() {
            let problem =
                "a schedule cannot publish to a queue whose name ends in .dead; choose another queue";
            return Err(InvalidField::new("spec.queue", problem).into());
        }
        self.authorize_target(caller, Permission::Manage, name, &queue)?;
        let time_zone = if time_zone.is_empty() { "UTC".to_owned() } else { time_zone };
        Self::check_times(&cron, &time_zone)?;
        let missed = match proto::MissedPolicy::try_from(missed) {
            Ok(proto::MissedPolicy::Unspecified | proto::MissedPolicy::FireOnce) => MissedPolicy::FireOnce,
            Ok(proto::MissedPolicy::Skip) => MissedPolicy::Skip,
            Err(unknown) => return Err(InvalidField::new("spec.missed", unknown.to_string()).into()),
        };
        let range = Millis::seconds(1)..=DELAY_MAX;
        let missed_after =
            validate::duration_in("spec.missed_after", missed_after, MISSED_AFTER_DEFAULT, range)?;
        let message = self.parse_template(caller, &message.unwrap_or_default())?;
        Ok(ScheduleSpec { cron, time_zone, queue, message, missed, missed_after, paused })
    }

    fn check_times(cron: &str, time_zone: &str) -> Result<(), InvalidField> {
        validate::max_len("spec.cron", cron, TEXT_BYTES_MAX)?;
        validate::max_len("spec.time_zone", time_zone, TEXT_BYTES_MAX)?;
        Timetable::parse(cron, time_zone).map(drop).map_err(|error| match error {
            TimetableError::Cron { .. }
            | TimetableError::Interval(_)
            | TimetableError::Ambiguous { .. }
            | TimetableError::NoDate(_) => InvalidField::new("spec.cron", error.to_string()),
            TimetableError::Zone(_) | TimetableError::AmbiguousZone(_) => {
                InvalidField::new("spec.time_zone", error.to_string())
            }
        })
    }

    fn parse_template(
        &self,
        caller: &Caller,
        message: &proto::Message,
    ) -> Result<bbq_types::Content, InvalidField> {
        if !message.deduplication_id.is_empty() {
            let problem = "every time after the first would be dropped as a duplicate; leave it unset";
            return Err(InvalidField::new("spec.message.deduplication_id", problem));
        }
        if message.deliver_at.is_some() {
            let problem = "a schedule has times of its own; leave it unset, or set a delay";
            return Err(InvalidField::new("spec.message.deliver_at", problem));
        }
        let publisher =
            validate::Publisher { token_name: &caller.identity.name, may_manage: true, ..Default::default() };
        let size = message.encoded_len();
        if size > MESSAGE_BYTES_MAX {
            let problem =
                format!("is {size} bytes, the limit is {MESSAGE_BYTES_MAX}; send a reference to the data");
            return Err(InvalidField::over_limit("spec.message", problem));
        }
        let (mut contents, _) =
            validate::messages(&[message.encode_to_vec().into()], &self.limits, publisher).map_err(
                |invalid| InvalidField {
                    field: invalid.field.replace("messages[0]", "spec.message"),
                    ..invalid
                },
            )?;
        contents.pop().ok_or_else(|| InvalidField::new("spec.message", "is missing"))
    }
}

fn parse_field(field: &str, name: &str) -> Result<ScheduleName, InvalidField> {
    name.parse().map_err(|error: NameError| InvalidField::new(field, error.to_string()))
}

fn parse_name(caller: &Caller, name: &str) -> Result<ScheduleName, Status> {
    let name = parse_field("name", name)?;
    caller.enter(name.as_str(), name.namespace())?;
    Ok(name)
}

/// Copies the fields that `paths` name from `new`.
fn merge(
    mut spec: proto::ScheduleSpec,
    new: &proto::ScheduleSpec,
    paths: &[String],
) -> Result<proto::ScheduleSpec, InvalidField> {
    let fields = "cron, time_zone, queue, message, missed, missed_after and paused";
    if paths.is_empty() {
        return Err(InvalidField::new("update_mask", format!("names no field; choose among {fields}")));
    }
    let message = new.message.clone().unwrap_or_default();
    for path in paths {
        match path.as_str() {
            "cron" => spec.cron.clone_from(&new.cron),
            "time_zone" => spec.time_zone.clone_from(&new.time_zone),
            "queue" => spec.queue.clone_from(&new.queue),
            "message" => spec.message.clone_from(&new.message),
            "message.body" => spec.message.get_or_insert_default().body = message.body.clone(),
            "message.attributes" => {
                spec.message.get_or_insert_default().attributes = message.attributes.clone();
            }
            "message.kind" => spec.message.get_or_insert_default().kind = message.kind.clone(),
            "message.id" => spec.message.get_or_insert_default().id = message.id.clone(),
            "message.if_exists" => spec.message.get_or_insert_default().if_exists = message.if_exists,
            "missed" => spec.missed = new.missed,
            "missed_after" => spec.missed_after = new.missed_after,
            "paused" => spec.paused = new.paused,
            other => {
                let start = &other[..other.floor_char_boundary(64)];
                let what = format!("the field {start:?} (a schedule has {fields})");
                return Err(InvalidField::unknown("update_mask", &what));
            }
        }
    }
    Ok(spec)
}

/// The configuration for the audit log, without the message.
fn describe(spec: &ScheduleSpec) -> String {
    format!("cron={:?} time_zone={} queue={} paused={}", spec.cron, spec.time_zone, spec.queue, spec.paused)
}

fn spec_to_proto(spec: &ScheduleSpec) -> proto::ScheduleSpec {
    let missed = match spec.missed {
        MissedPolicy::FireOnce => proto::MissedPolicy::FireOnce,
        MissedPolicy::Skip => proto::MissedPolicy::Skip,
    };
    proto::ScheduleSpec {
        cron: spec.cron.clone(),
        time_zone: spec.time_zone.clone(),
        queue: spec.queue.to_string(),
        message: proto::Message::decode(spec.message.message()).ok(),
        missed: missed.into(),
        missed_after: Some(wire::duration(spec.missed_after)),
        paused: spec.paused,
    }
}

fn to_proto(caller: &Caller, name: &ScheduleName, schedule: CronSchedule) -> proto::Schedule {
    let mut next_runs = Vec::new();
    let mut next_runs_local = Vec::new();
    if let Ok(timetable) = Timetable::parse(&schedule.spec.cron, &schedule.spec.time_zone) {
        let times = std::iter::successors(schedule.next_run, |&at| timetable.next_after(at)).take(3);
        (next_runs, next_runs_local) =
            times.map(|at| (wire::timestamp(at), timetable.format_local(at))).unzip();
    }
    proto::Schedule {
        name: name.to_string(),
        spec: Some(spec_to_proto(&schedule.spec)),
        created_at: Some(wire::timestamp(schedule.created_at)),
        next_runs,
        next_runs_local,
        last_fired_at: schedule.last_fired_at.map(wire::timestamp),
        fired: schedule.fired,
        skipped: schedule.skipped,
        last_skipped_at: schedule.last_skipped_at.map(wire::timestamp),
        permissions: permissions_where(|permission| caller.can(permission, &schedule.spec.queue)),
        problem: schedule.problem,
    }
}
