//! The schedules of periodic kinds; see "Periodic tasks" in docs/reference/tasks.md, whose names they share.
//!
//! Invariants:
//! - A schedule belongs to a kind if its message's id is `cron:` and its kind. The id also prevents overlap.
//! - Only `Router::sync_schedules` deletes one, because an old worker cannot tell a removed kind from a new one.

use std::collections::BTreeMap;

use ring::digest::{SHA256, digest};

use crate::kind::Options;
use crate::message::truncate;
use crate::{Client, Error, Message, ScheduleSpec, proto, warnings};

const ID_PREFIX: &str = "cron:";
/// The server's limit on a name without its namespace.
const NAME_BYTES_MAX: usize = 128;
const HASH_BYTES: usize = 6;
/// The other settings are left to an operator.
const DECLARED_SETTINGS: [&str; 4] = ["cron", "time_zone", "queue", "message"];

/// The schedules that a router declares, by their names.
#[derive(Clone, Debug, Default)]
pub(crate) struct CronSchedules(BTreeMap<String, Periodic>);

#[derive(Clone, Debug)]
struct Periodic {
    kind: Options,
    /// An argument that is not JSON fails the worker's start.
    spec: Result<ScheduleSpec, Error>,
}

impl CronSchedules {
    /// Declares a kind's schedule. `times` has no message yet.
    #[track_caller]
    pub(crate) fn add(&mut self, kind: Options, times: ScheduleSpec, message: Result<Message, Error>) {
        let spec = message.map(|message| times.with_message(message.id(format!("{ID_PREFIX}{}", kind.name))));
        let earlier = self.0.insert(schedule_name(kind.queue, kind.name), Periodic { kind, spec });
        assert!(
            earlier.is_none(),
            "the kind {:?} has two schedules; remove one, or use `Client::ensure_schedule`",
            kind.name
        );
    }

    /// Creates or updates the schedules. Their queues must exist.
    pub(crate) async fn ensure(&self, client: &Client) -> Result<(), Error> {
        for (name, Periodic { kind, spec }) in &self.0 {
            let mask = DECLARED_SETTINGS.map(str::to_owned).into();
            let mut result = async { client.ensure_schedule_fields(name, spec.clone()?, mask).await }.await;
            if let Err(Error::InvalidArgument(details) | Error::PermissionDenied(details)) = &mut result {
                details.message = format!("cannot schedule the kind {:?}: {}", kind.name, details.message);
            }
            result?;
        }
        Ok(())
    }

    pub(crate) async fn report_undeclared(&self, client: &Client, queue: &str) {
        // A worker needs no right to list schedules.
        for (name, _) in self.undeclared(client, queue).await.unwrap_or_default() {
            warnings::warn(&format!(
                "this worker does not declare the schedule {name}; if no newer one does, call \
                 `Router::sync_schedules`"
            ));
        }
    }

    /// Also cancels a deleted schedule's run, unless the router `handles` its kind.
    pub(crate) async fn delete_undeclared(
        &self,
        client: &Client,
        queue: &str,
        handles: impl Fn(&str) -> bool,
    ) -> Result<(), Error> {
        for (name, message) in self.undeclared(client, queue).await? {
            ignore_not_found(client.delete_schedule(&name).await)?;
            warnings::warn(&format!("deleted the schedule {name}, which no kind declares"));
            if !handles(&message.kind) {
                // Its run would wait an hour for a worker that has the kind, and then fail.
                ignore_not_found(client.cancel_message(queue, &message.id).await.map(drop))?;
            }
        }
        Ok(())
    }

    /// The name and the message of each of the queue's schedules whose periodic kind the router lacks.
    async fn undeclared(&self, client: &Client, queue: &str) -> Result<Vec<(String, proto::Message)>, Error> {
        let mut undeclared = Vec::new();
        for schedule in client.all_schedules(queue).await? {
            if let Some(message) = schedule.spec.and_then(|spec| spec.message)
                && message.id.strip_prefix(ID_PREFIX) == Some(&message.kind)
                && !self.0.contains_key(&schedule.name)
            {
                undeclared.push((schedule.name, message));
            }
        }
        Ok(undeclared)
    }
}

fn ignore_not_found(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(Error::NotFound(_)) => Ok(()),
        result => result,
    }
}

/// `QUEUE.cron.KIND`. A name that the server would refuse is made valid, and a hash keeps it unique.
fn schedule_name(queue: &str, kind: &str) -> String {
    let (namespace, queue) = queue.split_at(queue.rfind('/').map_or(0, |slash| slash + 1));
    let wanted = format!("{queue}.cron.{kind}");
    let valid = wanted.replace(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '.' | '_' | '-'), "-");
    if valid == wanted && valid.len() <= NAME_BYTES_MAX {
        return format!("{namespace}{wanted}");
    }
    let digest = digest(&SHA256, wanted.as_bytes());
    let hash: String = digest.as_ref().iter().take(HASH_BYTES).map(|byte| format!("{byte:02x}")).collect();
    format!("{namespace}{}-{hash}", truncate(&valid, NAME_BYTES_MAX - hash.len() - 1))
}

#[cfg(test)]
mod tests {
    use super::schedule_name;

    #[test]
    fn a_kinds_schedule_has_the_name_of_a_tasks() {
        assert_eq!(schedule_name("team/shop", "report"), "team/shop.cron.report");
        assert_eq!(schedule_name("team/shop", "mail:send"), "team/shop.cron.mail-send-416ad455470b");
        assert_eq!(schedule_name("shop", &"x".repeat(128)).len(), 128);
    }
}
