//! Makes the live screen's calls to the server, and delivers their results as [`ServerUpdate`]s.
//!
//! Each call runs in its own task, so the screen never blocks. The opened queue's details are reloaded after
//! each stats report, unless a reload is still running.

use std::time::Duration;

use bbq_client::{Client, Error, PageRequest, proto};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::screen::{MessageSelection, QueueDetails, ServerUpdate, UserAction};
use crate::cli::argument::to_proto_duration;

/// The delay before reconnecting.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often to poll for paused queues.
const PAUSED_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The maximum number of queues to list when polling for paused queues.
const QUEUES_MAX: u32 = 1000;
/// The maximum number of messages to show for the opened queue.
const MESSAGES_MAX: u32 = 200;
/// The capacity of the channel to the screen.
const UPDATES_MAX: usize = 64;

pub(super) struct UpdateSource {
    client: Client,
    sender: mpsc::Sender<ServerUpdate>,
    receiver: mpsc::Receiver<ServerUpdate>,
    tasks: JoinSet<()>,
    selection: Option<MessageSelection>,
    is_reloading: bool,
}

impl UpdateSource {
    pub(super) fn new(client: &Client, prefix: &str, interval: Duration) -> Self {
        let (sender, receiver) = mpsc::channel(UPDATES_MAX);
        let mut tasks = JoinSet::new();
        let request = proto::WatchStatsRequest {
            interval: Some(to_proto_duration(interval)),
            prefix: prefix.to_owned(),
            ..Default::default()
        };
        tasks.spawn(forward_reports(client.clone(), request, sender.clone()));
        tasks.spawn(poll_paused_queues(client.clone(), prefix.to_owned(), sender.clone()));
        Self { client: client.clone(), sender, receiver, tasks, selection: None, is_reloading: false }
    }

    /// Waits for the next update. Cancel safe.
    pub(super) async fn next(&mut self) -> ServerUpdate {
        let update = self
            .receiver
            .recv()
            .await
            .unwrap_or_else(|| ServerUpdate::Disconnected("the update channel closed".to_owned()));
        while self.tasks.try_join_next().is_some() {}
        match &update {
            ServerUpdate::Report(_) => self.reload(),
            ServerUpdate::QueueDetails(_) | ServerUpdate::CallFailed(_) => self.is_reloading = false,
            ServerUpdate::PausedQueues(_)
            | ServerUpdate::Disconnected(_)
            | ServerUpdate::Explained(..)
            | ServerUpdate::ActionSucceeded(_) => {}
        }
        update
    }

    /// Sets the queue whose details are reloaded with each report, and loads them now.
    pub(super) fn set_selection(&mut self, selection: Option<MessageSelection>) {
        self.selection = selection;
        self.is_reloading = false;
        self.reload();
    }

    fn reload(&mut self) {
        let Some(selection) = self.selection.clone().filter(|_| !self.is_reloading) else { return };
        self.is_reloading = true;
        let client = self.client.clone();
        self.spawn_call(async move {
            load_details(&client, selection)
                .await
                .map(|details| ServerUpdate::QueueDetails(Box::new(details)))
        });
    }

    pub(super) fn explain(&mut self, queue: String, sequence: u64) {
        let client = self.client.clone();
        self.spawn_call(async move {
            Ok(ServerUpdate::Explained(sequence, client.explain_delivery(&queue, sequence).await?))
        });
    }

    pub(super) fn perform(&mut self, action: UserAction) {
        let client = self.client.clone();
        self.spawn_call(async move { perform(&client, action).await.map(ServerUpdate::ActionSucceeded) });
    }

    fn spawn_call(&mut self, response: impl Future<Output = Result<ServerUpdate, Error>> + Send + 'static) {
        let sender = self.sender.clone();
        self.tasks.spawn(async move {
            let update = response.await.unwrap_or_else(|error| ServerUpdate::CallFailed(error.to_string()));
            // The screen may be gone.
            _ = sender.send(update).await;
        });
    }
}

/// Forwards stats reports until the screen closes, reconnecting as needed.
async fn forward_reports(
    client: Client,
    request: proto::WatchStatsRequest,
    sender: mpsc::Sender<ServerUpdate>,
) {
    loop {
        let error = match client.watch_stats(request.clone()).await {
            Ok(mut reports) => loop {
                match reports.next().await {
                    Ok(Some(report)) => {
                        if sender.send(ServerUpdate::Report(report)).await.is_err() {
                            return;
                        }
                    }
                    Ok(None) => break "the server ended the stats stream".to_owned(),
                    Err(error) => break error.to_string(),
                }
            },
            Err(error) => error.to_string(),
        };
        if sender.send(ServerUpdate::Disconnected(error)).await.is_err() {
            return;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Polls for paused queues, which stats reports do not include.
async fn poll_paused_queues(client: Client, prefix: String, sender: mpsc::Sender<ServerUpdate>) {
    loop {
        let page = PageRequest { size: QUEUES_MAX, token: String::new() };
        // Ignore errors: a token that may watch stats may lack the permission to list queues.
        if let Ok(page) = client.list_queues(&prefix, page).await {
            let is_paused =
                |queue: &proto::Queue| queue.settings.as_ref().is_some_and(|settings| settings.paused);
            let paused = page.items.into_iter().filter(is_paused).map(|queue| queue.name).collect();
            if sender.send(ServerUpdate::PausedQueues(paused)).await.is_err() {
                return;
            }
        }
        tokio::time::sleep(PAUSED_POLL_INTERVAL).await;
    }
}

async fn load_details(client: &Client, selection: MessageSelection) -> Result<QueueDetails, Error> {
    let page = PageRequest { size: MESSAGES_MAX, token: String::new() };
    let (queue, explanation, messages) = tokio::try_join!(
        client.get_queue(&selection.queue),
        client.explain_delivery(&selection.queue, 0),
        client.peek(&selection.queue, selection.state, page),
    )?;
    Ok(QueueDetails { selection, queue, explanation, messages: messages.items })
}

/// Performs a user's action and returns the notice to show.
async fn perform(client: &Client, action: UserAction) -> Result<String, Error> {
    match action {
        UserAction::Pause { queue, paused } => {
            let settings = proto::QueueSettings { paused, ..Default::default() };
            client.update_queue(&queue, settings, vec!["paused".to_owned()]).await?;
            Ok(format!("{queue} was {}", if paused { "paused" } else { "resumed" }))
        }
        UserAction::Purge { queue } => {
            Ok(format!("{} messages purged from {queue}", client.purge_queue(&queue).await?))
        }
        UserAction::Delete { queue, sequence } => {
            let request =
                proto::DeleteMessagesRequest { queue, sequences: vec![sequence], ..Default::default() };
            let deleted = client.delete_messages(request).await?.deleted;
            Ok(if deleted > 0 {
                format!("message {sequence} was deleted")
            } else {
                not_affected_notice(sequence)
            })
        }
        UserAction::Promote { queue, sequence } => {
            let request =
                proto::PromoteMessagesRequest { queue, sequences: vec![sequence], ..Default::default() };
            let promoted = client.promote_messages(request).await?.promoted;
            Ok(if promoted > 0 {
                format!("message {sequence} is ready")
            } else {
                not_affected_notice(sequence)
            })
        }
        UserAction::Redrive { queue, sequence } => {
            let request =
                proto::RedriveMessagesRequest { queue, sequences: vec![sequence], ..Default::default() };
            let mut updates = client.redrive(request).await?;
            let mut moved = 0;
            while let Some(progress) = updates.next().await? {
                moved = progress.moved;
            }
            Ok(match moved {
                0 => format!(
                    "message {sequence} was not moved: it is not a dead letter, or its source queue is gone"
                ),
                _ => format!("message {sequence} was moved to its source queue"),
            })
        }
    }
}

fn not_affected_notice(sequence: u64) -> String {
    format!("message {sequence} has changed state or no longer exists")
}
