//! The requests that manage schedules.

use bbq_types::{Content, QueueName, ScheduleName};

use super::row::{CronSchedule, NamedSchedule, ScheduleSpec};
use crate::batch::{Outgoing, prepare_response};
use crate::call::{Page, PageRequest, RunMode};
use crate::cron;
use crate::handle::requests;
use crate::request::{Context, FeatureRequest};

requests! {
    /// A request about schedules.
    enum ScheduleRequest;

    /// Creates a schedule, or changes one whose configuration is `replaces`. Fails if it has another. `author`
    /// is the caller's token ID.
    PutSchedule => pub fn put_schedule(
        name: ScheduleName, spec: ScheduleSpec, author: String, replaces: Option<ScheduleSpec>, mode: RunMode
    ) -> CronSchedule;
    /// Returns a schedule. Fails if it does not exist.
    ShowSchedule => pub fn schedule(name: ScheduleName) -> CronSchedule;
    /// Lists the schedules of one queue or of all, in name order.
    ListSchedules => pub fn schedules(
        page_request: PageRequest<String>, queue: Option<QueueName>
    ) -> Page<NamedSchedule, ScheduleName>;
    /// Returns the message that a schedule would publish now. Fails unless it publishes to `queue`.
    ScheduleMessage => pub fn schedule_message(name: ScheduleName, queue: QueueName) -> Content;
    /// Deletes a schedule. Fails unless it publishes to `queue`.
    DeleteSchedule => pub fn delete_schedule(name: ScheduleName, queue: QueueName) -> ();
}

impl FeatureRequest for ScheduleRequest {
    fn run(self: Box<Self>, context: Context<'_>) -> Option<Outgoing> {
        let Context { state, batch, schedules, .. } = context;
        let response = match *self {
            Self::PutSchedule { name, spec, author, replaces, mode, reply } => prepare_response(
                reply,
                cron::put(schedules, state, batch, (name, spec), author, replaces.as_ref(), mode),
            ),
            Self::ShowSchedule { name, reply } => prepare_response(reply, cron::show(state, &name)),
            Self::ListSchedules { page_request, queue, reply } => {
                batch.count_listing();

                prepare_response(reply, Ok(cron::list(schedules, state, &page_request, queue.as_ref())))
            }
            Self::ScheduleMessage { name, queue, reply } => {
                prepare_response(reply, cron::message_for_now(state, batch, name, &queue))
            }
            Self::DeleteSchedule { name, queue, reply } => {
                prepare_response(reply, cron::delete(schedules, state, batch, name, &queue))
            }
        };
        Some(response)
    }
}
