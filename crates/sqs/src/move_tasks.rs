//! Message move tasks, which redrive a dead-letter queue in the background.
//!
//! The node that starts a task runs it, in steps of `RedriveMessages`. The task's record is a label of the
//! dead-letter queue, so every node can list or cancel it. Each step moves its messages atomically: a task
//! that fails or loses its node leaves the rest where it was.
//!
//! Invariant: a queue has at most one active task.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bbq_api::proto;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::call::Call;
use crate::error::{Error, ErrorKind, echo};
use crate::input::{Text, number, required};
use crate::output::{object, uuid};
use crate::queue_config::{Name, QueueConfig, label};
use crate::queues::sends_dead_letters_to;
use crate::rpc;

const LABEL: &str = "MessageMoveTasks";
/// How many tasks of a queue are remembered.
const TASKS_MAX: u32 = 10;
const RATE_MAX: u32 = 500;
/// The most messages that a task without a rate moves between two updates of its record.
const STEP_MESSAGES_MAX: u32 = 5000;
/// An active task whose record has not changed for this long has lost its node.
const ABANDONED_AFTER_MS: u64 = 60_000;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct MoveTaskInput {
    source_arn: Option<String>,
    destination_arn: Option<String>,
    max_number_of_messages_per_second: Option<Text>,
    max_results: Option<Text>,
    task_handle: Option<String>,
}

/// A `TaskHandle` is this, as JSON in base64.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct Handle {
    task_id: String,
    source_arn: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "UPPERCASE")]
enum Status {
    Running,
    Completed,
    Cancelling,
    Cancelled,
    Failed,
}

/// A task's record. The label is a JSON list of them, newest first.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct Task {
    id: String,
    status: Status,
    /// The full name of the destination. `None` moves each message to the queue that it came from.
    destination: Option<String>,
    /// Messages per second.
    rate: Option<u32>,
    moved: u64,
    to_move: u64,
    started_at_ms: u64,
    updated_at_ms: u64,
    failure: Option<String>,
}

impl Task {
    fn is_active(&self) -> bool {
        matches!(self.status, Status::Running | Status::Cancelling)
    }

    fn fail(&mut self, reason: &str) {
        (self.status, self.failure) = (Status::Failed, Some(echo(reason).to_owned()));
    }
}

fn parse_tasks(text: &str) -> Vec<Task> {
    serde_json::from_str(text).unwrap_or_default()
}

/// Fails the tasks that have lost their node. A record from the future counts too, or one that was written
/// while the clock was ahead would block its queue until that time.
fn fail_abandoned(tasks: &mut [Task], now_ms: u64) {
    for task in tasks {
        if task.is_active() && now_ms.abs_diff(task.updated_at_ms) > ABANDONED_AFTER_MS {
            task.fail("The node that ran this task has stopped, or its key was revoked. Start another task.");
        }
    }
}

fn not_found(parameter: &str) -> Error {
    let message = format!("The resource that you specified for the {parameter} parameter doesn't exist.");
    ErrorKind::ResourceNotFound.with(message)
}

fn no_task() -> Error {
    ErrorKind::ResourceNotFound.with("Task does not exist.")
}

impl Call {
    /// The queue that the ARN in `parameter` names.
    async fn queue_by_arn(&self, parameter: &str, arn: &str) -> Result<proto::Queue, Error> {
        let name = self.name_from_arn(arn);
        let name = name.ok_or_else(|| Error::invalid_value(parameter, arn, "Must be the ARN of a queue."))?;
        self.find_queue(&name).await?.ok_or_else(|| not_found(parameter))
    }

    async fn change_tasks(
        &self,
        source: &Name,
        mut change: impl FnMut(&mut Vec<Task>) -> Result<(), Error> + Send,
    ) -> Result<(), Error> {
        let change_text = |text: &str| {
            let mut tasks = parse_tasks(text);
            change(&mut tasks).map(|()| json!(tasks).to_string())
        };
        self.change_label(source, LABEL, change_text).await
    }

    fn task_handle(&self, source: &Name, task: &Task) -> String {
        BASE64.encode(
            json!(Handle { task_id: task.id.clone(), source_arn: self.arn(source.short()) }).to_string(),
        )
    }

    pub(super) async fn start_message_move_task(&self, input: MoveTaskInput) -> Result<Value, Error> {
        let rate = input.max_number_of_messages_per_second;
        let rate = number("MaxNumberOfMessagesPerSecond", rate.as_ref(), 1..=RATE_MAX)?;
        let queue = self.queue_by_arn("SourceArn", &required("SourceArn", input.source_arn)?).await?;
        let source = Name::of(&queue);
        if self.find_names("", None, 1, |other| sends_dead_letters_to(other, &source)).await?.is_empty() {
            return Err(Error::invalid("Source queue must be configured as a Dead Letter Queue."));
        }
        let mut destination = None;
        if let Some(arn) = input.destination_arn.filter(|arn| !arn.is_empty()) {
            let target = self.queue_by_arn("DestinationArn", &arn).await?;
            if target.name == queue.name
                || QueueConfig::of(&target).is_fifo() != QueueConfig::of(&queue).is_fifo()
            {
                let reason = "Must be another queue of the same type as the source.";
                return Err(Error::invalid_value("DestinationArn", &arn, reason));
            }
            destination = Some(target.name);
        }
        let stats = queue.stats.unwrap_or_default();
        let now = self.now_ms();
        let task = Task {
            id: uuid(rand::random()),
            status: Status::Running,
            destination,
            rate,
            moved: 0,
            to_move: stats.ready + stats.blocked + stats.scheduled + stats.retrying,
            started_at_ms: now,
            updated_at_ms: now,
            failure: None,
        };
        let result = json!({ "TaskHandle": self.task_handle(&source, &task) });
        // A task of its own records the move task and runs it. A client that hangs up in between would
        // otherwise leave a record that nobody works on.
        let call = self.detached();
        let (reply, recorded) = tokio::sync::oneshot::channel();
        tokio::spawn(async move {
            let added = call.add_task(&source, &task).await;
            let is_added = added.is_ok();
            _ = reply.send(added);
            if is_added && let Err(error) = call.run_task(&source, task).await {
                tracing::warn!(queue = source.full(), "a message move task has stopped: {}", error.message);
            }
        });
        recorded.await.unwrap_or_else(|_| Err(no_task())).map(|()| result)
    }

    async fn add_task(&self, source: &Name, task: &Task) -> Result<(), Error> {
        let add = |tasks: &mut Vec<Task>| {
            fail_abandoned(tasks, self.now_ms());
            // The record is there already if the first attempt was applied without a response.
            tasks.retain(|other| other.id != task.id);
            if tasks.iter().any(Task::is_active) {
                return Err(Error::invalid(
                    "There is already a task running. Only one active task is allowed for a source queue arn at a \
                     given time.",
                ));
            }
            tasks.insert(0, task.clone());
            tasks.truncate(TASKS_MAX as usize);
            Ok(())
        };
        self.change_tasks(source, add).await
    }

    /// Runs a task to its end. Fails if its record cannot be updated.
    async fn run_task(&self, source: &Name, mut task: Task) -> Result<(), Error> {
        let mut updated_at = Instant::now();
        while task.is_active() {
            if task.rate.is_some() {
                sleep(Duration::from_secs(1)).await;
            }
            let queue = self.queue(source).await?;
            // Others have seen the task as failed by now. The monotonic clock decides, so that a step of the
            // wall clock ends no task.
            if updated_at.elapsed() > Duration::from_millis(ABANDONED_AFTER_MS) {
                return Err(no_task());
            }
            let tasks = parse_tasks(label(&queue, LABEL).unwrap_or_default());
            if tasks.iter().any(|stored| stored.id == task.id && stored.status == Status::Running) {
                self.step(&queue, &mut task).await;
            }
            task.updated_at_ms = self.now_ms();
            updated_at = Instant::now();
            let mut status = task.status;
            let save = |tasks: &mut Vec<Task>| {
                let stored =
                    tasks.iter_mut().find(|it| it.id == task.id && it.is_active()).ok_or_else(no_task)?;
                status = if stored.status == Status::Cancelling { Status::Cancelled } else { task.status };
                *stored = Task { status, ..task.clone() };
                Ok(())
            };
            self.change_tasks(source, save).await?;
            task.status = status;
        }
        Ok(())
    }

    /// Moves the next messages out of `queue`, and decides whether the task has ended.
    async fn step(&self, queue: &proto::Queue, task: &mut Task) {
        let moved_before = task.moved;
        let mut request = proto::RedriveMessagesRequest {
            queue: queue.name.clone(),
            max_messages: task
                .to_move
                .saturating_sub(task.moved)
                .min(task.rate.unwrap_or(STEP_MESSAGES_MAX).into()),
            target_queue: task.destination.clone().unwrap_or_default(),
            ..Default::default()
        };
        let redrive = async {
            // To the API, a limit of 0 means no limit.
            while request.max_messages > 0 {
                let page = self.unary(rpc::REDRIVE_MESSAGES, request.clone()).await?;
                task.moved += page.moved;
                if page.next_page_token.is_empty() {
                    break;
                }
                request.max_messages = request.max_messages.saturating_sub(page.moved);
                request.page_token = page.next_page_token;
            }
            Ok::<_, Error>(())
        };
        match redrive.await {
            Err(error) if error.kind == ErrorKind::ServiceUnavailable => sleep(Duration::from_secs(1)).await,
            Err(error) if error.kind == ErrorKind::QueueDoesNotExist => task.fail(error.kind.code()),
            Err(error) => task.fail(&error.message),
            Ok(()) if task.moved >= task.to_move => task.status = Status::Completed,
            Ok(()) if task.moved > moved_before => {}
            // The remaining messages were sent to the dead-letter queue directly, or their queue is gone.
            Ok(()) if task.destination.is_none() && queue.stats.unwrap_or_default().ready > 0 => {
                task.fail("CouldNotDetermineMessageSource");
            }
            Ok(()) => task.status = Status::Completed,
        }
    }

    pub(super) async fn cancel_message_move_task(&self, input: MoveTaskInput) -> Result<Value, Error> {
        let handle = BASE64.decode(required("TaskHandle", input.task_handle)?).ok();
        let handle = handle.and_then(|json| serde_json::from_slice::<Handle>(&json).ok());
        let handle = handle.ok_or_else(|| Error::invalid("Value for parameter TaskHandle is invalid."))?;
        let source = Name::of(&self.queue_by_arn("SourceArn", &handle.source_arn).await?);
        let mut moved = 0;
        let cancel = |tasks: &mut Vec<Task>| {
            fail_abandoned(tasks, self.now_ms());
            let task = tasks.iter_mut().find(|task| task.id == handle.task_id).ok_or_else(no_task)?;
            if !task.is_active() {
                return Err(Error::invalid("Only active tasks can be cancelled."));
            }
            (task.status, moved) = (Status::Cancelling, task.moved);
            Ok(())
        };
        self.change_tasks(&source, cancel).await?;
        Ok(json!({ "ApproximateNumberOfMessagesMoved": moved }))
    }

    pub(super) async fn list_message_move_tasks(&self, input: MoveTaskInput) -> Result<Value, Error> {
        let count = number("MaxResults", input.max_results.as_ref(), 1..=TASKS_MAX)?.unwrap_or(1);
        let queue = self.queue_by_arn("SourceArn", &required("SourceArn", input.source_arn)?).await?;
        let source = Name::of(&queue);
        let output = |task: Task| {
            object([
                (
                    "TaskHandle",
                    (task.status == Status::Running).then(|| self.task_handle(&source, &task)).into(),
                ),
                ("Status", json!(task.status)),
                ("SourceArn", self.arn(source.short()).into()),
                ("DestinationArn", task.destination.map(|name| self.arn(&name)).into()),
                ("MaxNumberOfMessagesPerSecond", task.rate.into()),
                ("ApproximateNumberOfMessagesMoved", task.moved.into()),
                ("ApproximateNumberOfMessagesToMove", task.to_move.into()),
                ("FailureReason", task.failure.into()),
                ("StartedTimestamp", task.started_at_ms.into()),
            ])
        };
        let mut tasks = parse_tasks(label(&queue, LABEL).unwrap_or_default());
        fail_abandoned(&mut tasks, self.now_ms());
        Ok(json!({ "Results": tasks.into_iter().take(count as usize).map(output).collect::<Vec<_>>() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_is_abandoned_if_its_record_is_old_or_from_the_future() {
        let record = json!([{
            "id": "a", "status": "RUNNING", "moved": 0, "to_move": 1, "started_at_ms": 0, "updated_at_ms": 100_000
        }]);
        for (now_ms, status) in [(0, Status::Failed), (99_000, Status::Running), (200_000, Status::Failed)] {
            let mut tasks = parse_tasks(&record.to_string());
            fail_abandoned(&mut tasks, now_ms);
            assert_eq!(tasks[0].status, status);
        }
    }
}
