//! The state of the live screen, and its transitions on key presses and server updates.
//!
//! It does no I/O: each handler returns an [`Effect`] for the event loop to perform.

use std::collections::HashSet;
use std::time::SystemTime;

use bbq_client::proto;
use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

/// The number of rows that Page Up and Page Down move.
const PAGE_ROWS: usize = 20;

/// The state filters that the `s` key cycles through.
const STATE_FILTERS: [proto::MessageState; 6] = [
    proto::MessageState::Unspecified,
    proto::MessageState::Ready,
    proto::MessageState::Delayed,
    proto::MessageState::Leased,
    proto::MessageState::Blocked,
    proto::MessageState::Dead,
];

/// The event loop's next action after a key press or an update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Nothing,
    Quit,
    /// Reload the details of the opened queue, or stop loading them if none is open.
    Reload,
    /// Ask the server why the message with this queue and sequence number is not being delivered.
    Explain(String, u64),
    Perform(UserAction),
}

/// A user's action on a queue or a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum UserAction {
    Pause { queue: String, paused: bool },
    Purge { queue: String },
    Delete { queue: String, sequence: u64 },
    Promote { queue: String, sequence: u64 },
    Redrive { queue: String, sequence: u64 },
}

/// Everything on the screen.
#[derive(Debug, Default)]
pub(super) struct Screen {
    /// The text typed after `/`.
    pub(super) filter: String,
    pub(super) is_editing_filter: bool,
    /// The index of the selected queue in the filtered list.
    pub(super) selected_row: usize,
    pub(super) opened_queue: Option<OpenedQueue>,
    /// An action that waits for the user to confirm it with `y`.
    pub(super) pending_action: Option<UserAction>,
    pub(super) shows_help: bool,
    /// The result of the last action.
    pub(super) notice: Option<String>,
    /// The error that interrupted the stats stream, while it is down.
    pub(super) stream_error: Option<String>,
    pub(super) report: proto::WatchStatsResponse,
    pub(super) paused_queues: HashSet<String>,
}

/// The queue that is shown in detail.
#[derive(Debug)]
pub(super) struct OpenedQueue {
    pub(super) selection: MessageSelection,
    pub(super) details: Option<Box<QueueDetails>>,
    pub(super) selected_row: usize,
    /// The last requested explanation, with the sequence number of its message.
    pub(super) message_explanation: Option<(u64, proto::ExplainDeliveryResponse)>,
}

impl OpenedQueue {
    fn new(queue: &str, state: proto::MessageState) -> Self {
        let selection = MessageSelection { queue: queue.to_owned(), state };
        Self { selection, details: None, selected_row: 0, message_explanation: None }
    }

    pub(super) fn selected_message(&self) -> Option<&proto::PeekedMessage> {
        self.details.as_ref()?.messages.get(self.selected_row)
    }
}

impl Screen {
    pub(super) fn new(queue: Option<&str>) -> Self {
        let opened = queue.map(|queue| OpenedQueue::new(queue, proto::MessageState::Unspecified));
        Self { opened_queue: opened, ..Self::default() }
    }

    pub(super) fn selection(&self) -> Option<MessageSelection> {
        self.opened_queue.as_ref().map(|opened| opened.selection.clone())
    }

    /// The queues that match the filter.
    pub(super) fn visible_queues(&self) -> Vec<&proto::QueueReport> {
        self.report.queues.iter().filter(|queue| queue.queue.contains(&self.filter)).collect()
    }

    /// The server's timestamp of the current report.
    pub(super) fn report_time(&self) -> Option<SystemTime> {
        self.report.at.and_then(|at| SystemTime::try_from(at).ok())
    }

    pub(super) fn on_update(&mut self, update: ServerUpdate) -> Effect {
        match update {
            ServerUpdate::Report(report) => {
                self.stream_error = None;
                self.report = report;
                self.selected_row = self.selected_row.min(self.visible_queues().len().saturating_sub(1));
            }
            ServerUpdate::PausedQueues(paused) => self.paused_queues = paused,
            ServerUpdate::Disconnected(error) => self.stream_error = Some(error),
            ServerUpdate::QueueDetails(details) => {
                // Ignore a late response for a queue or filter that is no longer shown.
                if let Some(opened) =
                    self.opened_queue.as_mut().filter(|opened| opened.selection == details.selection)
                {
                    opened.selected_row = opened.selected_row.min(details.messages.len().saturating_sub(1));
                    opened.details = Some(details);
                }
            }
            ServerUpdate::Explained(sequence, response) => {
                if let Some(opened) = &mut self.opened_queue {
                    opened.message_explanation = Some((sequence, response));
                }
            }
            ServerUpdate::ActionSucceeded(notice) => {
                self.notice = Some(notice);
                return Effect::Reload;
            }
            ServerUpdate::CallFailed(error) => self.notice = Some(error),
        }
        Effect::Nothing
    }

    pub(super) fn on_key(&mut self, key: KeyEvent) -> Effect {
        if key.modifiers.contains(KeyModifiers::CONTROL) && key.code == KeyCode::Char('c') {
            return Effect::Quit;
        }
        self.notice = None;
        if std::mem::take(&mut self.shows_help) {
            return Effect::Nothing;
        }
        if let Some(action) = self.pending_action.take() {
            return if key.code == KeyCode::Char('y') { Effect::Perform(action) } else { Effect::Nothing };
        }
        if self.is_editing_filter {
            self.on_filter_key(key.code);
            return Effect::Nothing;
        }
        match key.code {
            KeyCode::Char('q') => Effect::Quit,
            KeyCode::Char('?') => {
                self.shows_help = true;
                Effect::Nothing
            }
            KeyCode::Char('p') => self.toggle_pause(),
            _ if self.opened_queue.is_some() => self.on_key_in_queue(key.code),
            _ => self.on_key_in_list(key.code),
        }
    }

    fn on_filter_key(&mut self, key: KeyCode) {
        match key {
            KeyCode::Char(character) => self.filter.push(character),
            KeyCode::Backspace => _ = self.filter.pop(),
            KeyCode::Esc => {
                self.filter.clear();
                self.is_editing_filter = false;
            }
            KeyCode::Enter => self.is_editing_filter = false,
            _ => {}
        }
        self.selected_row = 0;
    }

    fn on_key_in_list(&mut self, key: KeyCode) -> Effect {
        let count = self.visible_queues().len();
        match key {
            KeyCode::Char('/') => self.is_editing_filter = true,
            KeyCode::Esc => self.filter.clear(),
            KeyCode::Enter | KeyCode::Right => {
                let name = self.visible_queues().get(self.selected_row).map(|queue| queue.queue.clone());
                if let Some(name) = name {
                    self.opened_queue = Some(OpenedQueue::new(&name, proto::MessageState::Unspecified));
                    return Effect::Reload;
                }
            }
            other => self.selected_row = move_selection(self.selected_row, other, count),
        }
        Effect::Nothing
    }

    fn on_key_in_queue(&mut self, key: KeyCode) -> Effect {
        let Some(opened) = &mut self.opened_queue else { return Effect::Nothing };
        let queue = opened.selection.queue.clone();
        let sequence = opened.selected_message().map(|message| message.sequence);
        match (key, sequence) {
            (KeyCode::Esc | KeyCode::Left, _) => {
                self.opened_queue = None;
                Effect::Reload
            }
            (KeyCode::Char('s'), _) => {
                let index =
                    STATE_FILTERS.iter().position(|state| *state == opened.selection.state).unwrap_or(0);
                *opened = OpenedQueue::new(&queue, STATE_FILTERS[(index + 1) % STATE_FILTERS.len()]);
                Effect::Reload
            }
            (KeyCode::Char('P'), _) => self.ask_confirmation(UserAction::Purge { queue }),
            (KeyCode::Enter, Some(sequence)) => Effect::Explain(queue, sequence),
            (KeyCode::Char('d'), Some(sequence)) => {
                self.ask_confirmation(UserAction::Delete { queue, sequence })
            }
            (KeyCode::Char('f'), Some(sequence)) => Effect::Perform(UserAction::Promote { queue, sequence }),
            (KeyCode::Char('r'), Some(sequence)) => Effect::Perform(UserAction::Redrive { queue, sequence }),
            (other, _) => {
                let count = opened.details.as_ref().map_or(0, |details| details.messages.len());
                opened.selected_row = move_selection(opened.selected_row, other, count);
                Effect::Nothing
            }
        }
    }

    fn ask_confirmation(&mut self, action: UserAction) -> Effect {
        self.pending_action = Some(action);
        Effect::Nothing
    }

    fn toggle_pause(&mut self) -> Effect {
        let selected = || self.visible_queues().get(self.selected_row).map(|queue| queue.queue.clone());
        let queue = self.opened_queue.as_ref().map(|opened| opened.selection.queue.clone()).or_else(selected);
        let Some(queue) = queue else { return Effect::Nothing };
        let paused = !self.paused_queues.remove(&queue);
        if paused {
            self.paused_queues.insert(queue.clone());
        }
        Effect::Perform(UserAction::Pause { queue, paused })
    }
}

/// Returns the selection after a navigation key, in a list of `count` rows.
fn move_selection(selected: usize, key: KeyCode, count: usize) -> usize {
    let target = match key {
        KeyCode::Up | KeyCode::Char('k') => selected.saturating_sub(1),
        KeyCode::Down | KeyCode::Char('j') => selected + 1,
        KeyCode::PageUp => selected.saturating_sub(PAGE_ROWS),
        KeyCode::PageDown => selected + PAGE_ROWS,
        KeyCode::Home | KeyCode::Char('g') => 0,
        KeyCode::End | KeyCode::Char('G') => count,
        _ => selected,
    };
    target.min(count.saturating_sub(1))
}

/// The result of a call to the server.
#[derive(Debug)]
pub(super) enum ServerUpdate {
    Report(proto::WatchStatsResponse),
    PausedQueues(HashSet<String>),
    /// The stats stream failed with this error.
    Disconnected(String),
    QueueDetails(Box<QueueDetails>),
    Explained(u64, proto::ExplainDeliveryResponse),
    /// A user's action succeeded. Holds the notice to show.
    ActionSucceeded(String),
    CallFailed(String),
}

/// One queue in detail.
#[derive(Debug)]
pub(super) struct QueueDetails {
    pub(super) selection: MessageSelection,
    pub(super) queue: proto::Queue,
    pub(super) explanation: proto::ExplainDeliveryResponse,
    pub(super) messages: Vec<proto::PeekedMessage>,
}

/// Selects the messages of one queue; `MessageState::Unspecified` means all states.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MessageSelection {
    pub(super) queue: String,
    pub(super) state: proto::MessageState,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn press(screen: &mut Screen, keys: &str) -> Effect {
        let code = |character| match character {
            '\n' => KeyCode::Enter,
            '\u{1b}' => KeyCode::Esc,
            character => KeyCode::Char(character),
        };
        keys.chars().map(|character| screen.on_key(KeyEvent::from(code(character)))).last().unwrap()
    }

    fn with_queues(names: &[&str]) -> Screen {
        let report = |name: &&str| proto::QueueReport { queue: (*name).to_owned(), ..Default::default() };
        let queues = names.iter().map(report).collect();
        let mut screen = Screen::new(None);
        screen.on_update(ServerUpdate::Report(proto::WatchStatsResponse { queues, ..Default::default() }));
        screen
    }

    #[test]
    fn keys_navigate_from_the_list_to_a_message() {
        let mut screen = with_queues(&["jobs", "mails", "mails-failed"]);
        assert_eq!(press(&mut screen, "/fail\n\n"), Effect::Reload);
        let selection = screen.selection().unwrap();
        assert_eq!(selection.queue, "mails-failed");
        let messages = [7, 8].map(|sequence| proto::PeekedMessage { sequence, ..Default::default() }).into();
        let (queue, explanation) = Default::default();
        screen.on_update(ServerUpdate::QueueDetails(Box::new(QueueDetails {
            selection,
            queue,
            explanation,
            messages,
        })));
        let queue = "mails-failed".to_owned();
        assert_eq!(press(&mut screen, "j\n"), Effect::Explain(queue.clone(), 8));
        assert_eq!(
            press(&mut screen, "r"),
            Effect::Perform(UserAction::Redrive { queue: queue.clone(), sequence: 8 })
        );
        assert_eq!(press(&mut screen, "dn"), Effect::Nothing, "deleting needs confirmation");
        assert_eq!(press(&mut screen, "dy"), Effect::Perform(UserAction::Delete { queue, sequence: 8 }));
        assert_eq!(press(&mut screen, "\u{1b}"), Effect::Reload);
        assert_eq!(screen.selection(), None);
    }

    #[test]
    fn p_pauses_and_resumes_the_selected_queue() {
        let mut screen = with_queues(&["jobs", "mails"]);
        let pause = |paused| Effect::Perform(UserAction::Pause { queue: "mails".to_owned(), paused });
        assert_eq!(press(&mut screen, "jjjp"), pause(true));
        assert_eq!(press(&mut screen, "p"), pause(false));
    }

    #[test]
    fn the_selection_stays_in_range_when_queues_disappear() {
        let mut screen = with_queues(&["a", "b", "c"]);
        press(&mut screen, "G");
        screen.on_update(ServerUpdate::Report(proto::WatchStatsResponse::default()));
        assert_eq!((screen.selected_row, press(&mut screen, "\n")), (0, Effect::Nothing));
    }
}
