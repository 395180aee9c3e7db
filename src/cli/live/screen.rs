//! The state of the screen, and the meaning of each key. It never waits and never draws.

use std::collections::HashSet;
use std::time::SystemTime;

use bbq_client::proto;
use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use super::told::{Details, MessageFilter, ServerUpdate};

/// How far the page keys go.
const PAGE: usize = 20;

/// The states that `s` goes through.
const STATES: [proto::MessageState; 6] = [
    proto::MessageState::Unspecified,
    proto::MessageState::Ready,
    proto::MessageState::Delayed,
    proto::MessageState::Leased,
    proto::MessageState::Blocked,
    proto::MessageState::Dead,
];

/// The next step after a key press or a report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Act {
    Nothing,
    Quit,
    /// Another queue is looked at, or none.
    Look,
    Explain(String, u64),
    Do(Deed),
}

/// A user's action on a queue or a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Deed {
    Pause { queue: String, paused: bool },
    Purge { queue: String },
    Delete { queue: String, sequence: u64 },
    BringForward { queue: String, sequence: u64 },
    Redrive { queue: String, sequence: u64 },
}

/// Everything on the screen.
#[derive(Debug, Default)]
pub(super) struct Screen {
    /// The text typed after `/`.
    pub(super) filter: String,
    pub(super) is_typing: bool,
    /// The place of the selected queue among those that match.
    pub(super) selected: usize,
    pub(super) opened: Option<OpenedQueue>,
    /// Waits for `y`.
    pub(super) question: Option<Deed>,
    pub(super) shows_help: bool,
    /// The result of the last action.
    pub(super) notice: Option<String>,
    /// Why the figures are old.
    pub(super) lost: Option<String>,
    pub(super) report: proto::WatchStatsResponse,
    pub(super) paused: HashSet<String>,
}

/// A queue that is looked at.
#[derive(Debug)]
pub(super) struct OpenedQueue {
    pub(super) look: MessageFilter,
    pub(super) details: Option<Box<Details>>,
    pub(super) selected: usize,
    /// Why the message with that number is not delivered.
    pub(super) explained: Option<(u64, proto::ExplainDeliveryResponse)>,
}

impl OpenedQueue {
    fn new(queue: &str, state: proto::MessageState) -> Self {
        let look = MessageFilter { queue: queue.to_owned(), state };
        Self { look, details: None, selected: 0, explained: None }
    }

    pub(super) fn message(&self) -> Option<&proto::PeekedMessage> {
        self.details.as_ref()?.messages.get(self.selected)
    }
}

impl Screen {
    pub(super) fn new(queue: Option<&str>) -> Self {
        let opened = queue.map(|queue| OpenedQueue::new(queue, proto::MessageState::Unspecified));
        Self { opened, ..Self::default() }
    }

    pub(super) fn looks_at(&self) -> Option<MessageFilter> {
        self.opened.as_ref().map(|opened| opened.look.clone())
    }

    /// The queues that match the filter.
    pub(super) fn queues(&self) -> Vec<&proto::QueueReport> {
        self.report.queues.iter().filter(|queue| queue.queue.contains(&self.filter)).collect()
    }

    /// When the figures were read.
    pub(super) fn read_at(&self) -> Option<SystemTime> {
        self.report.at.and_then(|at| SystemTime::try_from(at).ok())
    }

    pub(super) fn on_told(&mut self, told: ServerUpdate) -> Act {
        match told {
            ServerUpdate::Report(report) => {
                self.lost = None;
                self.report = report;
                self.selected = self.selected.min(self.queues().len().saturating_sub(1));
            }
            ServerUpdate::Paused(paused) => self.paused = paused,
            ServerUpdate::Lost(why) => self.lost = Some(why),
            ServerUpdate::Details(details) => {
                // The user may be elsewhere by now.
                if let Some(opened) = self.opened.as_mut().filter(|opened| opened.look == details.look) {
                    opened.selected = opened.selected.min(details.messages.len().saturating_sub(1));
                    opened.details = Some(details);
                }
            }
            ServerUpdate::Explained(sequence, answer) => {
                if let Some(opened) = &mut self.opened {
                    opened.explained = Some((sequence, answer));
                }
            }
            ServerUpdate::Done(what) => {
                self.notice = Some(what);
                return Act::Look;
            }
            ServerUpdate::Failed(why) => self.notice = Some(why),
        }
        Act::Nothing
    }

    pub(super) fn on_key(&mut self, key: KeyEvent) -> Act {
        if key.modifiers.contains(KeyModifiers::CONTROL) && key.code == KeyCode::Char('c') {
            return Act::Quit;
        }
        self.notice = None;
        if std::mem::take(&mut self.shows_help) {
            return Act::Nothing;
        }
        if let Some(deed) = self.question.take() {
            return if key.code == KeyCode::Char('y') { Act::Do(deed) } else { Act::Nothing };
        }
        if self.is_typing {
            self.on_typed(key.code);
            return Act::Nothing;
        }
        match key.code {
            KeyCode::Char('q') => Act::Quit,
            KeyCode::Char('?') => {
                self.shows_help = true;
                Act::Nothing
            }
            KeyCode::Char('p') => self.pause(),
            _ if self.opened.is_some() => self.on_key_in_queue(key.code),
            _ => self.on_key_in_list(key.code),
        }
    }

    fn on_typed(&mut self, key: KeyCode) {
        match key {
            KeyCode::Char(letter) => self.filter.push(letter),
            KeyCode::Backspace => _ = self.filter.pop(),
            KeyCode::Esc => {
                self.filter.clear();
                self.is_typing = false;
            }
            KeyCode::Enter => self.is_typing = false,
            _ => {}
        }
        self.selected = 0;
    }

    fn on_key_in_list(&mut self, key: KeyCode) -> Act {
        let count = self.queues().len();
        match key {
            KeyCode::Char('/') => self.is_typing = true,
            KeyCode::Esc => self.filter.clear(),
            KeyCode::Enter | KeyCode::Right => {
                let name = self.queues().get(self.selected).map(|queue| queue.queue.clone());
                if let Some(name) = name {
                    self.opened = Some(OpenedQueue::new(&name, proto::MessageState::Unspecified));
                    return Act::Look;
                }
            }
            other => self.selected = moved(self.selected, other, count),
        }
        Act::Nothing
    }

    fn on_key_in_queue(&mut self, key: KeyCode) -> Act {
        let Some(opened) = &mut self.opened else { return Act::Nothing };
        let queue = opened.look.queue.clone();
        let sequence = opened.message().map(|message| message.sequence);
        match (key, sequence) {
            (KeyCode::Esc | KeyCode::Left, _) => {
                self.opened = None;
                Act::Look
            }
            (KeyCode::Char('s'), _) => {
                let at = STATES.iter().position(|state| *state == opened.look.state).unwrap_or(0);
                *opened = OpenedQueue::new(&queue, STATES[(at + 1) % STATES.len()]);
                Act::Look
            }
            (KeyCode::Char('P'), _) => self.ask(Deed::Purge { queue }),
            (KeyCode::Enter, Some(sequence)) => Act::Explain(queue, sequence),
            (KeyCode::Char('d'), Some(sequence)) => self.ask(Deed::Delete { queue, sequence }),
            (KeyCode::Char('f'), Some(sequence)) => Act::Do(Deed::BringForward { queue, sequence }),
            (KeyCode::Char('r'), Some(sequence)) => Act::Do(Deed::Redrive { queue, sequence }),
            (other, _) => {
                let count = opened.details.as_ref().map_or(0, |details| details.messages.len());
                opened.selected = moved(opened.selected, other, count);
                Act::Nothing
            }
        }
    }

    fn ask(&mut self, deed: Deed) -> Act {
        self.question = Some(deed);
        Act::Nothing
    }

    fn pause(&mut self) -> Act {
        let selected = || self.queues().get(self.selected).map(|queue| queue.queue.clone());
        let queue = self.opened.as_ref().map(|opened| opened.look.queue.clone()).or_else(selected);
        let Some(queue) = queue else { return Act::Nothing };
        let paused = !self.paused.remove(&queue);
        if paused {
            self.paused.insert(queue.clone());
        }
        Act::Do(Deed::Pause { queue, paused })
    }
}

/// Where a key moves the selection among so many lines.
fn moved(selected: usize, key: KeyCode, count: usize) -> usize {
    let to = match key {
        KeyCode::Up | KeyCode::Char('k') => selected.saturating_sub(1),
        KeyCode::Down | KeyCode::Char('j') => selected + 1,
        KeyCode::PageUp => selected.saturating_sub(PAGE),
        KeyCode::PageDown => selected + PAGE,
        KeyCode::Home | KeyCode::Char('g') => 0,
        KeyCode::End | KeyCode::Char('G') => count,
        _ => selected,
    };
    to.min(count.saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn press(screen: &mut Screen, keys: &str) -> Act {
        let code = |letter| match letter {
            '\n' => KeyCode::Enter,
            '\u{1b}' => KeyCode::Esc,
            letter => KeyCode::Char(letter),
        };
        keys.chars().map(|letter| screen.on_key(KeyEvent::from(code(letter)))).last().unwrap()
    }

    fn with_queues(names: &[&str]) -> Screen {
        let report = |name: &&str| proto::QueueReport { queue: (*name).to_owned(), ..Default::default() };
        let queues = names.iter().map(report).collect();
        let mut screen = Screen::new(None);
        screen.on_told(ServerUpdate::Report(proto::WatchStatsResponse { queues, ..Default::default() }));
        screen
    }

    #[test]
    fn keys_lead_from_the_list_to_a_message() {
        let mut screen = with_queues(&["jobs", "mails", "mails-failed"]);
        assert_eq!(press(&mut screen, "/fail\n\n"), Act::Look);
        let look = screen.looks_at().unwrap();
        assert_eq!(look.queue, "mails-failed");
        let messages = [7, 8].map(|sequence| proto::PeekedMessage { sequence, ..Default::default() }).into();
        let (queue, explanation) = Default::default();
        screen.on_told(ServerUpdate::Details(Box::new(Details { look, queue, explanation, messages })));
        let queue = "mails-failed".to_owned();
        assert_eq!(press(&mut screen, "j\n"), Act::Explain(queue.clone(), 8));
        assert_eq!(press(&mut screen, "r"), Act::Do(Deed::Redrive { queue: queue.clone(), sequence: 8 }));
        assert_eq!(press(&mut screen, "dn"), Act::Nothing, "it asks before it deletes");
        assert_eq!(press(&mut screen, "dy"), Act::Do(Deed::Delete { queue, sequence: 8 }));
        assert_eq!(press(&mut screen, "\u{1b}"), Act::Look);
        assert_eq!(screen.looks_at(), None);
    }

    #[test]
    fn p_pauses_the_selected_queue_and_lets_it_go_on() {
        let mut screen = with_queues(&["jobs", "mails"]);
        let pause = |paused| Act::Do(Deed::Pause { queue: "mails".to_owned(), paused });
        assert_eq!(press(&mut screen, "jjjp"), pause(true));
        assert_eq!(press(&mut screen, "p"), pause(false));
    }

    #[test]
    fn the_selection_stays_on_the_screen_when_queues_go() {
        let mut screen = with_queues(&["a", "b", "c"]);
        press(&mut screen, "G");
        screen.on_told(ServerUpdate::Report(proto::WatchStatsResponse::default()));
        assert_eq!((screen.selected, press(&mut screen, "\n")), (0, Act::Nothing));
    }
}
