//! Asks the server for what the screen shows, and does what the user wants.
//!
//! Each question has a task of its own, so the screen never waits. One look at a queue is under way at a time.

use std::time::Duration;

use bbq_client::{Client, Error, PageRequest, proto};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::screen::Deed;
use super::told::{Details, MessageFilter, ServerUpdate};
use crate::cli::argument::wire;

/// The pause after a lost connection.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often it asks which queues are paused.
const PAUSED_EVERY: Duration = Duration::from_secs(3);
/// The most queues and messages that are shown.
const QUEUES_MAX: u32 = 1000;
const MESSAGES_MAX: u32 = 200;
/// The most updates that may wait for the screen.
const TOLD_MAX: usize = 64;

pub(super) struct ScreenSource {
    client: Client,
    tell: mpsc::Sender<ServerUpdate>,
    told: mpsc::Receiver<ServerUpdate>,
    tasks: JoinSet<()>,
    look: Option<MessageFilter>,
    is_looking: bool,
}

impl ScreenSource {
    pub(super) fn new(client: &Client, prefix: &str, interval: Duration) -> Self {
        let (tell, told) = mpsc::channel(TOLD_MAX);
        let mut tasks = JoinSet::new();
        let request = proto::WatchStatsRequest {
            interval: Some(wire(interval)),
            prefix: prefix.to_owned(),
            ..Default::default()
        };
        tasks.spawn(report(client.clone(), request, tell.clone()));
        tasks.spawn(tell_paused(client.clone(), prefix.to_owned(), tell.clone()));
        Self { client: client.clone(), tell, told, tasks, look: None, is_looking: false }
    }

    /// Waits for the next update. Cancel safe.
    pub(super) async fn next(&mut self) -> ServerUpdate {
        let told =
            self.told.recv().await.unwrap_or_else(|| ServerUpdate::Lost("nothing comes any more".to_owned()));
        while self.tasks.try_join_next().is_some() {}
        match &told {
            ServerUpdate::Report(_) => self.look_again(),
            ServerUpdate::Details(_) | ServerUpdate::Failed(_) => self.is_looking = false,
            ServerUpdate::Paused(_)
            | ServerUpdate::Lost(_)
            | ServerUpdate::Explained(..)
            | ServerUpdate::Done(_) => {}
        }
        told
    }

    /// Looks at this queue from now on, with each report.
    pub(super) fn look(&mut self, look: Option<MessageFilter>) {
        self.look = look;
        self.is_looking = false;
        self.look_again();
    }

    fn look_again(&mut self) {
        let Some(look) = self.look.clone().filter(|_| !self.is_looking) else { return };
        self.is_looking = true;
        let client = self.client.clone();
        self.ask(async move {
            details(&client, look).await.map(|details| ServerUpdate::Details(Box::new(details)))
        });
    }

    pub(super) fn explain(&mut self, queue: String, sequence: u64) {
        let client = self.client.clone();
        self.ask(async move {
            Ok(ServerUpdate::Explained(sequence, client.explain_delivery(&queue, sequence).await?))
        });
    }

    pub(super) fn carry_out(&mut self, deed: Deed) {
        let client = self.client.clone();
        self.ask(async move { carry_out(&client, deed).await.map(ServerUpdate::Done) });
    }

    fn ask(&mut self, answer: impl Future<Output = Result<ServerUpdate, Error>> + Send + 'static) {
        let tell = self.tell.clone();
        self.tasks.spawn(async move {
            let told = answer.await.unwrap_or_else(|error| ServerUpdate::Failed(error.to_string()));
            // The screen may be gone.
            _ = tell.send(told).await;
        });
    }
}

/// Reports for as long as the screen is there, over further connections if the first one is lost.
async fn report(client: Client, request: proto::WatchStatsRequest, tell: mpsc::Sender<ServerUpdate>) {
    loop {
        let why = match client.watch_stats(request.clone()).await {
            Ok(mut reports) => loop {
                match reports.next().await {
                    Ok(Some(report)) => {
                        if tell.send(ServerUpdate::Report(report)).await.is_err() {
                            return;
                        }
                    }
                    Ok(None) => break "the server ended the reports".to_owned(),
                    Err(error) => break error.to_string(),
                }
            },
            Err(error) => error.to_string(),
        };
        if tell.send(ServerUpdate::Lost(why)).await.is_err() {
            return;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Reports don't say which queues are paused.
async fn tell_paused(client: Client, prefix: String, tell: mpsc::Sender<ServerUpdate>) {
    loop {
        let page = PageRequest { size: QUEUES_MAX, token: String::new() };
        // Without an answer nothing changes: who may watch may not always ask.
        if let Ok(page) = client.list_queues(&prefix, page).await {
            let is_paused = |queue: &proto::Queue| queue.settings.as_ref().is_some_and(|set| set.paused);
            let paused = page.items.into_iter().filter(is_paused).map(|queue| queue.name).collect();
            if tell.send(ServerUpdate::Paused(paused)).await.is_err() {
                return;
            }
        }
        tokio::time::sleep(PAUSED_EVERY).await;
    }
}

async fn details(client: &Client, look: MessageFilter) -> Result<Details, Error> {
    let page = PageRequest { size: MESSAGES_MAX, token: String::new() };
    let (queue, explanation, messages) = tokio::try_join!(
        client.get_queue(&look.queue),
        client.explain_delivery(&look.queue, 0),
        client.peek(&look.queue, look.state, page),
    )?;
    Ok(Details { look, queue, explanation, messages: messages.items })
}

/// Does it, and says what came of it.
async fn carry_out(client: &Client, deed: Deed) -> Result<String, Error> {
    match deed {
        Deed::Pause { queue, paused } => {
            let settings = proto::QueueSettings { paused, ..Default::default() };
            client.update_queue(&queue, settings, vec!["paused".to_owned()]).await?;
            Ok(format!("{queue} is {}", if paused { "paused" } else { "resumed" }))
        }
        Deed::Purge { queue } => {
            Ok(format!("{} messages purged from {queue}", client.purge_queue(&queue).await?))
        }
        Deed::Delete { queue, sequence } => {
            let request =
                proto::DeleteMessagesRequest { queue, sequences: vec![sequence], ..Default::default() };
            let deleted = client.delete_messages(request).await?.deleted;
            Ok(if deleted > 0 { format!("message {sequence} is deleted") } else { gone(sequence) })
        }
        Deed::BringForward { queue, sequence } => {
            let request =
                proto::PromoteMessagesRequest { queue, sequences: vec![sequence], ..Default::default() };
            let ready = client.promote_messages(request).await?.promoted;
            Ok(if ready > 0 { format!("message {sequence} is ready") } else { gone(sequence) })
        }
        Deed::Redrive { queue, sequence } => {
            let request =
                proto::RedriveMessagesRequest { queue, sequences: vec![sequence], ..Default::default() };
            let mut answers = client.redrive(request).await?;
            let mut moved = 0;
            while let Some(progress) = answers.next().await? {
                moved = progress.moved;
            }
            Ok(match moved {
                0 => format!("message {sequence} stays: it is no dead letter, or its queue is gone"),
                _ => format!("message {sequence} is back where it came from"),
            })
        }
    }
}

fn gone(sequence: u64) -> String {
    format!("message {sequence} is in another state by now, or gone")
}
