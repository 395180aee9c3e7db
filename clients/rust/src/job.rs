//! Messages with an id: asking for their state and outcome, waiting for it, and cancelling them.
//!
//! The token name that published a message needs the PUBLISH permission for this, and any other MANAGE. The
//! worker's side is in `delivery`.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::admin::require_field;
use crate::message::proto_duration;
use crate::proto::{self, CancelResult, JobState, MessageStatus};
use crate::rpc::{Rpc, TIMEOUT_MAX, call};
use crate::{CallError, Client, Error, Message, Page, PageRequest, Permanent, handler};

/// The longest wait of one call. Many proxies end a call that has been silent for 60 s.
const POLL_WAIT: Duration = Duration::from_secs(30);
/// How long the answer to the last call may take after the caller's timeout.
const TIMEOUT_SLACK: Duration = Duration::from_secs(1);

/// The result of [`Client::cancel_message`].
#[derive(Clone, Debug, PartialEq)]
pub struct Cancellation {
    /// Whether the message is cancelled, its worker was asked to stop, or it had already finished.
    pub result: CancelResult,
    /// The status after the call.
    pub status: MessageStatus,
}

/// The result of [`Client::inspect_message`].
#[derive(Clone, Debug, PartialEq)]
pub struct MessageDetails {
    /// What [`Client::get_message`] returns.
    pub status: MessageStatus,
    /// The message while it exists: in its queue, or as a dead letter.
    pub message: Option<Message>,
    /// The queue that holds its dead letter. Empty if there is none, or the caller may not see it.
    pub dead_letter_queue: String,
    /// The dead letter's sequence number in `dead_letter_queue`; 0 if that is empty.
    pub dead_letter_sequence: u64,
}

/// The changes of one message's status; created by [`Client::watch_message`].
#[must_use = "nothing is fetched until `next` is awaited"]
pub struct MessageWatch {
    poller: Poller,
    is_finished: bool,
}

/// Makes the GetMessage calls for one message.
struct Poller {
    rpc: Rpc,
    /// Without a `wait`.
    request: proto::GetMessageRequest,
    /// The server takes no waiting call before this time.
    not_before: Option<Instant>,
}

impl MessageStatus {
    /// Whether the state is final: succeeded, dead, cancelled, expired, dropped or replaced.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.state >= i32::from(JobState::Succeeded)
    }
}

impl Client {
    /// The state of the newest message with `id` or, once it has finished, its outcome.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue or message (see [`Error::is_message_not_found`]), and those of
    /// any call.
    pub async fn get_message(&self, queue: &str, id: &str) -> Result<MessageStatus, Error> {
        Poller::new(self, queue, id).poll(Duration::ZERO).await
    }

    /// Like [`Client::get_message`], but also returns the message itself while it exists.
    ///
    /// # Errors
    /// Those of [`Client::get_message`].
    pub async fn inspect_message(&self, queue: &str, id: &str) -> Result<MessageDetails, Error> {
        let request = proto::GetMessageRequest {
            queue: queue.to_owned(),
            id: id.to_owned(),
            include_message: true,
            ..Default::default()
        };
        let response = call!(self.rpc, queue_service, get_message, request).await?;
        Ok(MessageDetails {
            status: require_field(response.status)?,
            message: response.message.map(Message::from),
            dead_letter_queue: response.dead_letter_queue,
            dead_letter_sequence: response.dead_letter_sequence,
        })
    }

    /// Waits until the message with `id` has finished, and returns its outcome, whether it succeeded or not.
    /// The wait survives restarts of the server, and `timeout` may exceed the client's deadline.
    ///
    /// ```no_run
    /// # async fn example(client: bbq_client::Client) -> Result<(), bbq_client::Error> {
    /// client.publish("exports", bbq_client::Message::new("orders").id("export-7")).await?;
    /// let status = client.wait_for_message("exports", "export-7", std::time::Duration::from_secs(600)).await?;
    /// println!("{:?}: {:?}", status.state(), status.result);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// [`Error::DeadlineExceeded`] if it is unfinished after `timeout`, [`Error::OwnQueue`], and those of
    /// [`Client::get_message`].
    pub async fn wait_for_message(
        &self,
        queue: &str,
        id: &str,
        timeout: Duration,
    ) -> Result<MessageStatus, Error> {
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        let mut poller = Poller::new(self, queue, id);
        loop {
            let wait = deadline.saturating_duration_since(Instant::now()).min(POLL_WAIT);
            let Ok(status) = timeout_at(deadline + TIMEOUT_SLACK, poller.poll(wait)).await else { break };
            let status = status?;
            if status.is_finished() {
                return Ok(status);
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        let message = format!("message {id:?} of queue {queue} was not seen to finish within {timeout:?}");
        Err(Error::DeadlineExceeded(CallError::local(message)))
    }

    /// Follows the message with `id` until it has finished, for example to show its progress.
    pub fn watch_message(&self, queue: &str, id: &str) -> MessageWatch {
        MessageWatch { poller: Poller::new(self, queue, id), is_finished: false }
    }

    /// Removes the message with `id` if it is waiting. If it is running, its worker is asked to stop, and it
    /// gets no further attempt, but it can still succeed within the server's `broker.cancel_grace_ms`.
    ///
    /// Cancel safe and idempotent.
    ///
    /// # Errors
    /// Those of [`Client::get_message`].
    pub async fn cancel_message(&self, queue: &str, id: &str) -> Result<Cancellation, Error> {
        let request = proto::CancelMessageRequest { queue: queue.to_owned(), id: id.to_owned(), sequence: 0 };
        let response = call!(self.rpc, queue_service, cancel_message, request).await?;
        Ok(Cancellation { result: response.result(), status: require_field(response.status)? })
    }

    /// One page of the outcomes of a queue's finished messages that have an id, newest first and without their
    /// results. A page may be short without being the last. Needs the MANAGE permission.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn list_outcomes(&self, queue: &str, page: PageRequest) -> Result<Page<MessageStatus>, Error> {
        let request = proto::ListOutcomesRequest {
            queue: queue.to_owned(),
            page_size: page.size,
            page_token: page.token,
            ..proto::ListOutcomesRequest::default()
        };
        let response = self.search_outcomes(request).await?;
        Ok(Page { items: response.outcomes, next_page_token: response.next_page_token })
    }

    /// Like [`Self::list_outcomes`], for the outcomes of one kind, state or range of time. A page may be empty
    /// without being the last.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn search_outcomes(
        &self,
        request: proto::ListOutcomesRequest,
    ) -> Result<proto::ListOutcomesResponse, Error> {
        call!(self.rpc, admin_service, list_outcomes, request).await
    }
}

impl MessageWatch {
    /// The current status at first, then each changed one, and `None` after the final one. Changes between two
    /// calls are merged.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// Those of [`Client::get_message`].
    pub async fn next(&mut self) -> Result<Option<MessageStatus>, Error> {
        while !self.is_finished {
            let known_version = self.poller.request.version;
            let status =
                self.poller.poll(if known_version == 0 { Duration::ZERO } else { POLL_WAIT }).await?;
            if status.version != known_version {
                self.poller.request.version = status.version;
                self.is_finished = status.is_finished();
                return Ok(Some(status));
            }
        }
        Ok(None)
    }
}

impl std::fmt::Debug for MessageWatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let proto::GetMessageRequest { queue, id, .. } = &self.poller.request;
        f.debug_struct("MessageWatch").field("queue", queue).field("id", id).finish_non_exhaustive()
    }
}

impl Poller {
    fn new(client: &Client, queue: &str, id: &str) -> Self {
        let request =
            proto::GetMessageRequest { queue: queue.to_owned(), id: id.to_owned(), ..Default::default() };
        Self { rpc: client.rpc.clone(), request, not_before: None }
    }

    /// The status, after the server has waited up to `wait` for the outcome, or for another `version`.
    async fn poll(&mut self, wait: Duration) -> Result<MessageStatus, Error> {
        if !wait.is_zero() && handler::is_running_job_of(&self.rpc.channel, &self.request.queue) {
            return self.outcome_in_own_queue().await;
        }
        let now = Instant::now();
        let pause = self.not_before.map_or_default(|at| at.saturating_duration_since(now)).min(wait);
        self.rpc.sleep(pause).await;
        let wait = wait.saturating_sub(pause);
        let response = match self.get(wait).await {
            // A repeated attempt begins its wait anew, and so may miss the deadline although the server is back.
            Err(error) if error.is_retryable() && !wait.is_zero() => self.get(Duration::ZERO).await?,
            response => response?,
        };
        let retry_after = response.retry_after.and_then(|time| Duration::try_from(time).ok());
        self.not_before = retry_after.map(|time| Instant::now() + time.min(TIMEOUT_MAX));
        require_field(response.status)
    }

    async fn outcome_in_own_queue(&self) -> Result<MessageStatus, Error> {
        let status: MessageStatus = require_field(self.get(Duration::ZERO).await?.status)?;
        if status.is_finished() {
            return Ok(status);
        }
        let proto::GetMessageRequest { queue, id, .. } = &self.request;
        Err(Error::OwnQueue(Permanent::new(format!(
            "a job of {queue} cannot wait for job {id:?} of the same queue, because waiting jobs could take all its \
             slots; put that job into another queue, or snooze until it has finished"
        ))))
    }

    async fn get(&self, wait: Duration) -> Result<proto::GetMessageResponse, Error> {
        let request = proto::GetMessageRequest { wait: Some(proto_duration(wait)), ..self.request.clone() };
        let rpc = self.rpc.with_deadline(self.rpc.deadline.saturating_add(wait));
        call!(rpc, queue_service, get_message, request).await
    }
}
