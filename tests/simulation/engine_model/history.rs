//! Generates a history: random commands on a few queues, run as a script and compared with the model.
//!
//! The same seed gives the same history. Each line includes the result that the model expects, so the text
//! of a history is a complete script.

use std::collections::BTreeSet;

use bbq_broker::interpreter::Script;
use bbq_broker::interpreter::paging::Paging;
use bbq_broker::interpreter::store::ScriptStore;
use bbq_broker::interpreter::syntax::format_duration;
use bbq_engine::ReadyClass;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::compare::{compare, compare_turns};
use super::model::{Action, Kind, LeaseRef, Model, NewMessage, Retry, Settings, State, list};

/// One run of a history.
pub struct History<S: ScriptStore> {
    seed: u64,
    pub(super) rng: SmallRng,
    pub(super) model: Model,
    script: Script<S>,
    /// The model's time starts at zero.
    start: u64,
    pub(super) published: usize,
    /// The id and text of each committed transaction that has an id.
    pub(super) transacted: Vec<(String, String)>,
    /// How many streams and Receive calls have been given a name of their own.
    streams: usize,
    pub(super) sizes: Sizes,
}

/// Upper bounds that are only reached occasionally.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    pub bytes_max: usize,
    /// The number of messages in one publish or lease.
    pub batch_max: usize,
}

/// The streams that have a session.
const SESSIONS: [&str; 3] = ["s%x", "t%x", "u%y"];

/// The kinds of line, with their weights.
const LINES: [(u32, Line); 38] = [
    (18, Line::Publish),
    (14, Line::Lease),
    (7, Line::Receive),
    (4, Line::Grant),
    (3, Line::Join),
    (8, Line::Dispatch),
    (3, Line::Sent),
    (14, Line::Ack),
    (7, Line::Nack),
    (5, Line::Extend),
    (4, Line::Release),
    (4, Line::Detach),
    (4, Line::Crashes),
    (5, Line::Resume),
    (1, Line::EndSessions),
    (2, Line::Purge),
    (2, Line::Drop),
    (1, Line::Prune),
    (6, Line::Expire),
    (6, Line::DeleteMessages),
    (3, Line::Promote),
    (3, Line::RedriveSelected),
    (1, Line::Delete),
    (3, Line::Create),
    (4, Line::Update),
    (5, Line::DeadLetter),
    (3, Line::Redrive),
    (4, Line::Wait),
    (6, Line::Advance),
    (3, Line::Timers),
    (3, Line::Restart),
    (1, Line::Depth),
    (1, Line::Ready),
    (1, Line::Deadline),
    (2, Line::Ended),
    (6, Line::Topic),
    (6, Line::Send),
    (8, Line::Transact),
];

#[derive(Clone, Copy)]
enum Line {
    Publish,
    Lease,
    Receive,
    Grant,
    Join,
    Dispatch,
    Sent,
    Ack,
    Nack,
    Extend,
    Release,
    Detach,
    Crashes,
    Resume,
    EndSessions,
    Purge,
    Drop,
    Prune,
    Expire,
    DeleteMessages,
    Promote,
    RedriveSelected,
    Delete,
    Create,
    Update,
    DeadLetter,
    Redrive,
    Wait,
    Advance,
    Timers,
    Restart,
    Depth,
    Ready,
    Deadline,
    Ended,
    Topic,
    Send,
    Transact,
}

/// A third of the histories page their messages out, which the model knows nothing of.
fn paging(seed: u64) -> Option<Paging> {
    let mut rng = SmallRng::seed_from_u64(seed.rotate_left(32));
    let percent = [30, 100, 100][rng.random_range(0..3)];
    let page_entries_max = [3, 100, usize::MAX][rng.random_range(0..3)];
    rng.random_ratio(1, 3).then(|| Paging::new(percent, page_entries_max))
}

impl<S: ScriptStore> History<S> {
    pub fn new(seed: u64, store: S, sizes: Sizes) -> Self {
        let script = Script::new(store, paging(seed));
        let model = Model { epoch: 1, ..Model::default() };
        let start = script.now.0;
        let rng = SmallRng::seed_from_u64(seed);
        Self { seed, rng, model, script, start, published: 0, transacted: Vec::new(), streams: 0, sizes }
    }

    /// Runs `lines` random lines and returns the script. Panics at the first difference from the model.
    pub fn run(mut self, lines: usize) -> String {
        for _ in 0..self.rng.random_range(1..=3) {
            while self.model.queues.is_empty() {
                self.create();
            }
        }
        if self.rng.random_bool(0.5) {
            self.topics();
        }
        for _ in 0..lines {
            let mut roll = self.rng.random_range(0..LINES.iter().map(|(weight, _)| weight).sum());
            let line = LINES.iter().find(|(weight, _)| {
                let hit = roll < *weight;
                roll = roll.saturating_sub(*weight);
                hit
            });
            self.line(line.expect("the roll is below the sum").1);
            let engine = &self.script.engine;
            let store = self.script.store.messages();
            let resident = store.paged().next().map(|_| store.restored_without_pages());
            compare(&self.model, resident.as_ref().unwrap_or(engine), self.start);
            compare_turns(&self.model, engine);
        }
        std::mem::take(&mut self.script.text)
    }

    fn line(&mut self, line: Line) {
        match line {
            Line::Publish => self.publish(),
            Line::Lease => {
                let queue = self.name();
                let owner = self.choose(&["s", "t", "s%x", "t%x", "u%y"]);
                self.lease(&queue, Kind::Stream, owner);
            }
            Line::Receive => {
                self.streams += 1;
                let queue = self.name();
                let owner = format!("r{}", self.streams);
                self.lease(&queue, Kind::Receive, &owner);
            }
            Line::Grant => self.grant(),
            Line::Join => self.join(),
            Line::Dispatch => self.dispatch(),
            Line::Sent => self.sent(),
            Line::Ack => self.apply_receipts("ack", Action::Ack),
            Line::Nack => {
                let ms = self.choose(&[0, 1, 1000, 2500]);
                let (verb, retry) = match self.rng.random_range(0..8) {
                    0 => (format!("nack after {}", time(ms)), Retry::After(ms)),
                    1 => ("nack dead".to_owned(), Retry::Never),
                    2 => ("nack unstarted".to_owned(), Retry::Unstarted),
                    3 => (format!("snooze {}", time(ms)), Retry::Snooze(ms)),
                    _ => ("nack".to_owned(), Retry::Backoff),
                };
                self.apply_receipts(&verb, Action::Nack(retry));
            }
            Line::Extend => {
                let ms = self.lease_ms();
                self.apply_receipts(&format!("extend {}", time(ms)), Action::Extend(ms));
            }
            Line::Release => self.release(),
            Line::Detach => {
                let queue = self.name();
                let owner = self.choose(&SESSIONS);
                let ms = self.choose(&[0, 1000, 60_000]);
                let by_consumer = self.rng.random_ratio(3, 4);
                let expected = self.model.detach(&queue, owner, ms, by_consumer);
                let uncounted = if by_consumer { "" } else { " uncounted" };
                self.run_line(&format!("detach {queue} {owner} {}{uncounted}", time(ms)), &expected);
            }
            Line::Crashes => self.crashes(),
            Line::Resume => self.resume(),
            Line::EndSessions => {
                let expected = self.model.end_sessions();
                self.run_line("end sessions", &expected);
            }
            Line::Purge => self.on_queue("purge", Model::purge),
            Line::Drop => {
                let count = self.batch();
                let queue = self.name();
                let expected = self.model.drop(&queue, count);
                self.run_line(&format!("drop {queue} {count}"), &expected);
            }
            Line::Prune => {
                let limit = self.rng.random_range(0..4);
                self.model.ended_leases.clear();
                self.run_line(&format!("prune {limit}"), "ok");
            }
            Line::Expire => self.on_queue("expire", Model::expire),
            Line::DeleteMessages => self.on_some("remove", Model::delete_messages),
            // The engine can only estimate how many messages a promotion takes out of a queue's delay.
            Line::Promote if self.model.queues.iter().any(|queue| !queue.held_back.is_empty()) => {}
            Line::Promote => self.on_some("promote", Model::promote),
            Line::RedriveSelected => self.on_some("redrive-only", Model::redrive_selected),
            Line::Delete => self.on_queue("delete", Model::delete),
            Line::Create => self.create(),
            Line::Update => self.update(),
            Line::DeadLetter => self.on_queue("dead-letter", Model::dead_letter),
            Line::Redrive => self.redrive(),
            Line::Wait => {
                let ms = self.advance_time();
                self.run_line(&format!("wait {}", time(ms)), "ok");
            }
            Line::Advance => {
                let ms = self.advance_time();
                self.model.fire_timers(usize::MAX);
                self.run_line(&format!("advance {}", time(ms)), "ok");
            }
            Line::Timers => {
                let limit = self.rng.random_range(0..4);
                let expected = self.model.fire_timers(limit);
                self.run_line(&format!("timers {limit}"), &expected);
            }
            Line::Restart => {
                let grace_ms = self.choose(&[0, 2000, 15_000]);
                let expected = self.model.restart(grace_ms);
                self.run_line(&format!("restart waiting {}", time(grace_ms)), &expected);
            }
            Line::Depth => self.on_queue("depth", |model, queue| model.depth(queue)),
            Line::Ready => self.on_queue("ready", |model, queue| model.ready(queue)),
            Line::Deadline => {
                let first = self
                    .model
                    .deadlines()
                    .first()
                    .map(|&(deadline, ..)| deadline.saturating_sub(self.model.now));
                self.run_line("deadline", &first.map_or("none".to_owned(), time));
            }
            Line::Topic => self.topic(),
            Line::Send => self.send(),
            Line::Transact => self.transact(),
            Line::Ended => {
                self.model.ended_leases.sort_by(|one, other| one.0.cmp(&other.0));
                let ended_leases =
                    self.model.ended_leases.iter().map(|(name, size)| format!("{name}:{size}"));
                let ended_leases = list(&ended_leases.collect::<Vec<_>>());
                self.run_line("ended", &ended_leases);
            }
        }
    }

    pub(super) fn run_line(&mut self, command: &str, expected: &str) {
        match expected {
            "ok" => self.script.step(command),
            fact => self.script.step(&format!("{command} -> {fact}")),
        }
    }

    /// The name of a random queue, which may have been deleted.
    pub(super) fn name(&mut self) -> String {
        let index = self.rng.random_range(0..self.model.queues.len());
        self.model.queues[index].name.clone()
    }

    pub(super) fn choose<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.rng.random_range(0..of.len())]
    }

    fn on_queue(&mut self, verb: &str, model: impl FnOnce(&mut Model, &str) -> String) {
        let queue = self.name();
        let expected = model(&mut self.model, &queue);
        self.run_line(&format!("{verb} {queue}"), &expected);
    }

    /// Runs `verb` on a random set of a queue's messages, in any state.
    fn on_some(&mut self, verb: &str, model: impl FnOnce(&mut Model, &str, &[usize]) -> String) {
        let queue = self.name();
        let count = self.model.last(&queue).map_or(0, |index| self.model.queues[index].messages.len());
        if count == 0 || self.model.alive(&queue).is_none() {
            return;
        }
        let selected: BTreeSet<_> = (0..self.batch()).map(|_| self.rng.random_range(0..count)).collect();
        let selected: Vec<_> = selected.into_iter().collect();
        let expected = model(&mut self.model, &queue, &selected);
        let words: Vec<_> = selected.iter().map(|index| format!("{queue}/{}", index + 1)).collect();
        self.run_line(&format!("{verb} {queue} {}", words.join(" ")), &expected);
    }

    fn create(&mut self) {
        let name = self.choose(&["q1", "q2", "q3"]);
        let limited = self.rng.random_ratio(1, 3);
        let (fifo, by_key) = self.choose(&[(true, false), (false, true), (false, false)]);
        let dead = self.dead();
        let at_most_once = self.rng.random_ratio(1, 5);
        let settings = Settings {
            at_most_once,
            buffered: self.rng.random_ratio(1, 5),
            lease_ms: self.lease_ms(),
            fifo,
            by_key,
            single: self.rng.random_ratio(1, 6),
            paused: self.rng.random_ratio(1, 12),
            max_attempts: self.choose(&[0, 0, 0, 1, 2, 3]),
            backoff: self.backoff(),
            dead_expired: dead.is_some() && self.rng.random_bool(0.5),
            dead,
            delay_ms: self.choose(&[0, 0, 0, 0, 0, 0, 1, 1000]),
            timeout_ms: if !at_most_once && self.rng.random_bool(0.2) { self.lease_ms() } else { 0 },
            messages_max: if limited { self.rng.random_range(0..20) } else { 0 },
            bytes_max: if limited { self.rng.random_range(0..400) } else { 0 },
            drop_oldest: limited && self.rng.random_bool(0.5),
            window_ms: if self.rng.random_bool(0.3) { self.lease_ms() } else { 0 },
            time_to_live_ms: if self.rng.random_bool(0.2) { self.lease_ms() } else { 0 },
        };
        let expected = self.model.create(name, settings.clone());
        self.run_line(&format!("queue {name}{}", settings_words(&settings)), &expected);
    }

    /// Changes one setting.
    fn update(&mut self) {
        let name = self.name();
        let last = self.model.last(&name).expect("it was made");
        let mut settings = self.model.queues[last].settings.clone();
        let mut word = match self.rng.random_range(0..16) {
            0 => {
                let word = self.choose(&["fifo", "by-key", "unordered"]);
                (settings.fifo, settings.by_key) = (word == "fifo", word == "by-key");
                word.to_owned()
            }
            1 if settings.timeout_ms == 0 => {
                settings.at_most_once = !settings.at_most_once;
                if settings.at_most_once { "at-most-once" } else { "at-least-once" }.to_owned()
            }
            2 => {
                settings.max_attempts = self.choose(&[0, 1, 2]);
                format!("attempts:{}", settings.max_attempts)
            }
            3 => {
                settings.backoff = self.backoff();
                backoff_word(settings.backoff)
            }
            4 => {
                settings.dead = self.dead();
                settings.dead_expired &= settings.dead.is_some();
                format!("dead:{}", settings.dead.as_deref().unwrap_or_default())
            }
            5 => {
                settings.messages_max = self.choose(&[0, 3, 30]);
                settings.bytes_max = self.choose(&[0, 400]);
                settings.drop_oldest =
                    settings.messages_max + settings.bytes_max > 0 && self.rng.random_bool(0.5);
                limit_words(&settings)
            }
            6 => {
                // Only shrink the window. The effect of growing it depends on which ids were pruned.
                settings.window_ms = settings.window_ms.min(self.lease_ms());
                format!("dedup:{}", time(settings.window_ms))
            }
            7 => {
                settings.lease_ms = self.lease_ms();
                time(settings.lease_ms)
            }
            8 => {
                settings.single = !settings.single;
                if settings.single { "single" } else { "shared" }.to_owned()
            }
            14 if !settings.at_most_once => {
                settings.timeout_ms = if self.rng.random_bool(0.5) { self.lease_ms() } else { 0 };
                format!("timeout:{}", time(settings.timeout_ms))
            }
            15 => {
                settings.delay_ms = self.choose(&[0, 0, 500, 1000]);
                format!("delay:{}", time(settings.delay_ms))
            }
            9 | 10 => {
                settings.time_to_live_ms = if self.rng.random_bool(0.5) { self.lease_ms() } else { 0 };
                format!("ttl:{}", time(settings.time_to_live_ms))
            }
            _ => {
                settings.paused = !settings.paused;
                if settings.paused { "paused" } else { "resumed" }.to_owned()
            }
        };
        if self.model.alive(&name).is_none() {
            // For a deleted queue, the script starts from the default settings.
            word = "paused".to_owned();
        }
        let expected = self.model.update(&name, settings);
        self.run_line(&format!("update {name} {word}"), &expected);
    }

    fn redrive(&mut self) {
        let queue = self.name();
        let count = self.batch();
        let of = self.rng.random_bool(0.5).then(|| self.choose(&["q1", "q2", "q3"]));
        let expected = self.model.redrive(&queue, count, of);
        let of = of.map_or(String::new(), |of| format!(" of {of}"));
        self.run_line(&format!("redrive {queue} {count}{of}"), &expected);
    }

    fn backoff(&mut self) -> Option<(u64, u64, u64)> {
        let initial = self.choose(&[1, 500, 1000]);
        let growth = self.choose(&[1, 2, 3]);
        let max = self.choose(&[1000, 4000]);
        self.rng.random_ratio(1, 4).then_some((initial, growth, max))
    }

    fn dead(&mut self) -> Option<String> {
        let name = self.choose(&["q1", "q2", "q3"]);
        self.rng.random_ratio(1, 2).then(|| name.to_owned())
    }

    fn publish(&mut self) {
        let queue = self.name();
        let messages = self.messages();
        let line = format!("publish {queue}{}", words(&messages));
        let expected = self.model.publish(&queue, &messages);
        self.run_line(&line, &expected);
    }

    /// Generates the messages of one publish.
    pub(super) fn messages(&mut self) -> Vec<NewMessage> {
        let count = self.batch();
        let with_ids = self.rng.random_ratio(1, 3);
        let with_priority = self.rng.random_ratio(1, 3);
        let with_delay = self.rng.random_ratio(1, 4);
        let keyed = self.rng.random_bool(0.7);
        let with_ttl = self.rng.random_ratio(1, 4);
        let mut message = || {
            self.published += 1;
            let label = format!("m{}", self.published);
            let large = count < 8 && self.rng.random_ratio(1, 8);
            // The lower bound leaves space for the largest envelope, which has 51 bytes.
            let bytes_max = if large { self.sizes.bytes_max } else { 86 };
            let size = self.rng.random_range(52..=bytes_max) as u64;
            let priority = if with_priority { [0, 0, 1, 5, 9][self.rng.random_range(0..5)] } else { 0 };
            let id = with_ids.then(|| format!("i{}", self.rng.random_range(0..12)));
            let delay = if with_delay { [0, 1, 500, 1000, 2500][self.rng.random_range(0..5)] } else { 0 };
            let key = keyed.then(|| ["a", "a", "b", "c", ""][self.rng.random_range(0..5)]);
            let key = key.filter(|key| !key.is_empty()).map(str::to_owned);
            let time_to_live = with_ttl.then(|| [1, 500, 1000, 3000, 20_000][self.rng.random_range(0..5)]);
            let time_to_live = time_to_live.filter(|_| self.rng.random_bool(0.5));
            NewMessage { label, size, priority, key, delay, time_to_live, id }
        };
        (0..count).map(|_| message()).collect()
    }

    fn lease(&mut self, queue: &str, kind: Kind, owner: &str) {
        let count = self.batch();
        let ms = self.rng.random_bool(0.5).then(|| self.lease_ms());
        let expected = self.model.lease(queue, count, ms, owner, kind);
        let verb = if kind == Kind::Stream { "lease" } else { "receive" };
        let ms = ms.map_or(String::new(), |ms| format!(" {}", time(ms)));
        self.run_line(&format!("{verb} {queue} {count}{ms} by {owner}"), &expected);
    }

    /// A `Lease` command with candidates that may be out of date.
    fn grant(&mut self) {
        let queue = self.name();
        let owner = self.choose(&["s", "t"]);
        let index = self.model.last(&queue).expect("it was made");
        let end = self.model.queues[index].messages.len() + 2;
        let ready = self.model.queues[index].ready();
        let flat = self.model.queues[index].is_flat();
        let mut sequences = Vec::new();
        for _ in 0..self.rng.random_range(1..=5) {
            let sequence = match ready.first() {
                Some(&first) if self.rng.random_bool(0.5) => first + sequences.len() + 1,
                Some(_) | None => self.rng.random_range(1..=end),
            };
            // If a sub-queue has gaps, the engine has to trust the dispatcher about its next message.
            let untracked = self.model.queues[index].messages.get(sequence - 1).filter(|_| !flat);
            let is_plausible = untracked.is_none_or(|message| {
                let first = self.model.queues[index].first_untracked(message.priority);
                let gone = message.scheduled && message.state == State::Gone;
                !gone && (message.state != State::Untracked || first == Some(sequence - 1))
            });
            if is_plausible {
                sequences.push(sequence);
            }
        }
        if sequences.is_empty() {
            return;
        }
        let candidates: Vec<_> = sequences.iter().map(|sequence| sequence - 1).collect();
        let expected = self.model.grant(&queue, &candidates, owner);
        let words: Vec<_> = sequences.iter().map(|sequence| format!("{queue}/{sequence}")).collect();
        self.run_line(&format!("grant {queue} {} by {owner}", words.join(" ")), &expected);
    }

    fn join(&mut self) {
        let queue = self.name();
        if self.model.alive(&queue).is_none() {
            return;
        }
        self.streams += 1;
        let name = format!("j{}", self.streams);
        let messages = self.rng.random_range(1..5);
        let bytes = self.rng.random_range(1..150);
        self.model.join(&queue, &name, messages, bytes);
        self.run_line(&format!("join {queue} {name} {messages} messages {bytes} bytes"), "ok");
    }

    fn dispatch(&mut self) {
        let queue = self.name();
        let index = self.model.alive(&queue);
        if !self.model.streams.iter().any(|stream| Some(stream.queue) == index) {
            return;
        }
        self.script.step(&format!("dispatch {queue} -> ?"));
        let reply = self.script.text.trim_end().rsplit_once("-> ").expect("a reply").1;
        self.model.dispatched(&queue, reply);
        // The reply does not show where one pass ended and the next began.
        let state = self.script.engine.queue_by_name(&queue.parse().expect("a name")).expect("it exists");
        self.model.queues[index.expect("it exists")].retry_had_last_turn =
            state.class_order()[0] == ReadyClass::Requeued;
    }

    /// A stream finishes sending an at-most-once message.
    fn sent(&mut self) {
        let Some(stream) = self.model.streams.iter_mut().find(|stream| !stream.unsent.is_empty()) else {
            return;
        };
        let index = self.rng.random_range(0..stream.unsent.len());
        let (message, _) = stream.unsent.remove(index);
        let queue = self.model.queues[stream.queue].name.clone();
        let name = stream.name.clone();
        self.run_line(&format!("sent {queue} {name} {message}"), "ok");
    }

    fn release(&mut self) {
        let streams = self.model.streams.iter().map(|stream| stream.name.as_str());
        let receive = format!("r{}", self.streams);
        let names: Vec<_> = ["s", "t", &receive].into_iter().chain(streams).map(str::to_owned).collect();
        let queue = self.name();
        let owner = names[self.rng.random_range(0..names.len())].clone();
        let counted = self.rng.random_bool(0.5);
        let expected = self.model.release(&queue, &owner, counted);
        let uncounted = if counted { "" } else { " uncounted" };
        self.run_line(&format!("release {queue} {owner}{uncounted}"), &expected);
    }

    /// Lets several consumers of one queue crash in a row, which makes suspects.
    fn crashes(&mut self) {
        let queue = self.name();
        let owner = self.choose(&SESSIONS);
        for _ in 0..self.rng.random_range(1..=3) {
            self.lease(&queue, Kind::Stream, owner);
            let expected = self.model.detach(&queue, owner, 0, true);
            self.run_line(&format!("detach {queue} {owner} 0s"), &expected);
            self.model.fire_timers(usize::MAX);
            self.run_line("advance 0s", "ok");
        }
    }

    fn resume(&mut self) {
        let name = self.name();
        let owner = self.choose(&SESSIONS);
        let queue = self.model.last(&name).expect("it was made");
        let lease_refs: Vec<_> =
            (0..self.rng.random_range(0..=6)).filter_map(|_| self.receipt(queue)).collect();
        let words: Vec<_> = lease_refs.iter().map(|&it| self.format_receipt(queue, it)).collect();
        let expected = self.model.resume(queue, owner, &lease_refs);
        self.run_line(&format!("resume {name} {owner} {}", words.join(" ")), &expected);
    }

    fn apply_receipts(&mut self, verb: &str, action: Action) {
        let queue = self.rng.random_range(0..self.model.queues.len());
        let mut words = Vec::new();
        let mut lease_refs = Vec::new();
        for _ in 0..self.rng.random_range(1..=4) {
            let Some(lease_ref) = self.receipt(queue) else { continue };
            words.push(self.format_receipt(queue, lease_ref));
            lease_refs.push(lease_ref);
        }
        if lease_refs.is_empty() {
            return;
        }
        let expected = self.model.apply_receipts(queue, &lease_refs, action);
        self.run_line(&format!("{verb} {}", words.join(" ")), &expected);
    }

    /// A random receipt: usually that of a running or lapsed lease, sometimes a stale or invented one.
    pub(super) fn receipt(&mut self, queue: usize) -> Option<LeaseRef> {
        let messages = &self.model.queues[queue].messages;
        let leased = |index: &usize| messages[*index].lease().is_some() || messages[*index].lapsed.is_some();
        let mut positions: Vec<_> = (0..messages.len()).filter(leased).collect();
        if positions.is_empty() || self.rng.random_ratio(1, 4) {
            positions = (0..messages.len()).collect();
        }
        let index = if positions.is_empty() { 0 } else { self.choose(&positions) };
        let given = self.model.queues[queue].messages.get(index).map_or(Vec::new(), |it| it.attempts.clone());
        let latest = self.model.queues[queue].name.clone();
        let reachable = self.model.last(&latest) == Some(queue);
        if !given.is_empty() && self.rng.random_ratio(9, 10) {
            let old = self.rng.random_ratio(1, 6);
            let attempt = if old { self.rng.random_range(1..=given.len()) } else { given.len() };
            return Some(LeaseRef { sequence: index + 1, attempt, epoch: given[attempt - 1] });
        }
        let sequence = match reachable {
            true => self.rng.random_range(0..=self.model.queues[queue].messages.len() + 1),
            false if given.is_empty() => return None,
            false => index + 1,
        };
        let epoch = self.rng.random_range(0..=self.model.epoch + 1);
        Some(LeaseRef { sequence, attempt: self.rng.random_range(0..=given.len() + 1), epoch })
    }

    pub(super) fn format_receipt(
        &self,
        queue: usize,
        LeaseRef { sequence, attempt, epoch }: LeaseRef,
    ) -> String {
        let it = sequence.checked_sub(1).and_then(|index| self.model.queues[queue].messages.get(index));
        let name = it.map_or(format!("{}/{sequence}", self.model.queues[queue].name), |it| it.label.clone());
        let given = it.and_then(|it| it.attempts.get(attempt.checked_sub(1)?));
        let had = it.is_some_and(|it| !it.skipped.contains(&attempt));
        let epoch = if given == Some(&epoch) && had { String::new() } else { format!("@{epoch}") };
        format!("{name}#{attempt}{epoch}")
    }

    pub(super) fn batch(&mut self) -> usize {
        let max = if self.rng.random_ratio(1, 20) { self.sizes.batch_max } else { 4 };
        self.rng.random_range(1..=max)
    }

    fn lease_ms(&mut self) -> u64 {
        self.choose(&[1000, 1500, 2000, 3000, 10_000, 30_000])
    }

    /// Advances the model's clock, often exactly to the next deadline or to just before it.
    fn advance_time(&mut self) -> u64 {
        let first = self
            .model
            .deadlines()
            .first()
            .map_or(1000, |&(deadline, ..)| deadline.saturating_sub(self.model.now));
        let ms = self.choose(&[0, 1, 500, 1000, 2500, 20_000, first, first, first.saturating_sub(1)]);
        self.model.now += ms;
        ms
    }
}

/// Prints the seed and the script on failure.
impl<S: ScriptStore> Drop for History<S> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("history {} failed at the last line of\n{}", self.seed, self.script.text);
        }
    }
}

/// Formats messages in script syntax.
pub(super) fn words(new_messages: &[NewMessage]) -> String {
    let id = |id: &Option<String>| id.as_ref().map_or(String::new(), |id| format!("={id}"));
    let priority = |priority| if priority > 0 { format!("!{priority}") } else { String::new() };
    let delay = |delay| if delay > 0 { format!("~{}", time(delay)) } else { String::new() };
    let key = |key: &Option<String>| key.as_ref().map_or(String::new(), |key| format!("@{key}"));
    let time_to_live =
        |time_to_live: Option<u64>| time_to_live.map_or(String::new(), |ms| format!("^{}", time(ms)));
    let word = |one: &NewMessage| {
        let priority = priority(one.priority);
        let delay = delay(one.delay);
        let time_to_live = time_to_live(one.time_to_live);
        let NewMessage { label, size, .. } = one;
        format!(" {label}:{size}{priority}{}{delay}{time_to_live}{}", key(&one.key), id(&one.id))
    };
    new_messages.iter().map(word).collect()
}

/// Formats settings in script syntax.
fn settings_words(settings: &Settings) -> String {
    let mut words = format!(" {}", time(settings.lease_ms));
    let flags = [
        (settings.at_most_once, "at-most-once"),
        (settings.buffered, "buffered"),
        (settings.fifo, "fifo"),
        (settings.by_key, "by-key"),
        (settings.single, "single"),
        (settings.paused, "paused"),
        (settings.dead_expired, "dead-expired"),
        (settings.drop_oldest, "drop-oldest"),
    ];
    for (_, word) in flags.into_iter().filter(|&(set, _)| set) {
        words += &format!(" {word}");
    }
    if settings.messages_max + settings.bytes_max > 0 {
        words += &format!(" max:{} bytes:{}", settings.messages_max, settings.bytes_max);
    }
    if settings.time_to_live_ms > 0 {
        words += &format!(" ttl:{}", time(settings.time_to_live_ms));
    }
    if settings.timeout_ms > 0 {
        words += &format!(" timeout:{}", time(settings.timeout_ms));
    }
    if settings.delay_ms > 0 {
        words += &format!(" delay:{}", time(settings.delay_ms));
    }
    if settings.window_ms > 0 {
        words += &format!(" dedup:{}", time(settings.window_ms));
    }
    if settings.max_attempts > 0 {
        words += &format!(" attempts:{}", settings.max_attempts);
    }
    if settings.backoff.is_some() {
        words += &format!(" {}", backoff_word(settings.backoff));
    }
    if let Some(dead) = &settings.dead {
        words += &format!(" dead:{dead}");
    }
    words
}

/// Formats size limits in script syntax.
fn limit_words(settings: &Settings) -> String {
    let Settings { messages_max, bytes_max, drop_oldest, .. } = settings;
    let overflow = if *drop_oldest { "drop-oldest" } else { "reject" };
    format!("max:{messages_max} bytes:{bytes_max} {overflow}")
}

fn backoff_word(backoff: Option<(u64, u64, u64)>) -> String {
    let terms =
        backoff.map(|(initial, growth, max)| format!("{}:{}:{}", time(initial), growth * 1000, time(max)));
    format!("backoff:{}", terms.unwrap_or_default())
}

fn time(ms: u64) -> String {
    format_duration(bbq_types::Duration(ms))
}
