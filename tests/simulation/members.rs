//! Several nodes that agree: a network that loses, delays, reorders and parts, disks that fail and forget, and nodes that die. Whatever was
//! answered stays, no entry is agreed upon twice, and in the end all have the same.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;

use bbq::raft::replica::Replica;
use bbq::raft::{self, ClusterConfig, FEATURE_VERSION, RaftMessage, RaftNode, RaftOptions};
use bbq_store::{self as store, Awaited, Opened, StoreEvent, StoreOptions};
use bbq_types::LogId;
use rand::rngs::SmallRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use tokio::sync::mpsc::UnboundedReceiver;

use super::entries::Entries;
use super::life::host;
use super::platter::{After, End, Fault, Image, Platter};
use super::replicas::options;
use super::schedule::{Drive, Schedule};

/// So long there is trouble. Then all live, and all letters arrive.
const TROUBLED_TURNS: u64 = 6_000;
/// So long they may take to agree then.
const CALM_TURNS: u64 = 20_000;

/// What is done wrong, to see that it is found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Wrong {
    pub fault: Option<Fault>,
    /// Answers leave when an entry is appended.
    pub early_answers: bool,
    /// Leaders don't ask whether they still lead before they say what they know.
    pub unasked: bool,
}

/// What happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub answered: u64,
    pub read: u64,
    pub elections: u64,
    pub crashes: u64,
    pub rebuilt: u64,
    pub trace: u64,
}

/// What all nodes tell whoever judges.
#[derive(Default)]
struct Known {
    entries: Entries,
    /// What was agreed upon, from the first on.
    agreed: Vec<LogId>,
    /// What clients were told.
    answered: Vec<LogId>,
    /// How often clients were told what there is.
    read: u64,
    /// Who led in each term.
    leaders: BTreeMap<u64, u64>,
    letters: Vec<RaftMessage>,
    inboxes: Vec<VecDeque<RaftMessage>>,
    /// The last entry of each, once that is agreed upon.
    settled: Vec<Option<LogId>>,
    calm: bool,
    /// Everybody looks at all messages.
    look: bool,
    looked: usize,
    rebuilt: u64,
    wrong: Option<String>,
}

/// What a leader knows, and tells once it is sure that it still leads.
struct Reading {
    question: u64,
    /// The last entry that it knew.
    last: u64,
    /// The last that had been answered by then, by whomever.
    answered: u64,
}

struct Node {
    member: RaftNode,
    replica: Replica,
    events: UnboundedReceiver<StoreEvent>,
    number: u64,
    /// What was appended, and is to be answered.
    waiting: VecDeque<LogId>,
    readings: VecDeque<Reading>,
    /// Its clock is slow or fast.
    pace: usize,
    /// Few publish while it leads.
    is_idle: bool,
    /// After which entry its state was compared with that of the others.
    checked: Option<LogId>,
    has_looked: bool,
    wrong: Wrong,
    known: Arc<Mutex<Known>>,
    platter: Platter,
    schedule: Schedule,
}

/// A node's life: who runs it, and on what.
struct Life<'a> {
    drive: Drive<'a>,
    platter: Platter,
    how: End,
}

/// Goes on until all agree, or says what does not hold.
pub fn run(seed: u64, size: u64, wrong: Wrong) -> Result<Tally, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let world = World::new(seed, size, wrong).run();
    runtime.map_err(|error| error.to_string())?.block_on(tokio::task::coop::unconstrained(world))
}

struct World {
    rng: SmallRng,
    wrong: Wrong,
    known: Arc<Mutex<Known>>,
    images: Vec<Option<Image>>,
    /// What is under way, and when it arrives.
    under_way: Vec<(u64, RaftMessage)>,
    /// Whom nobody hears, and who hears nobody.
    cut_off: (u64, u64),
    /// Who does nothing until when: it does not notice that time passes.
    asleep: (u64, u64),
    crashes: u64,
}

/// Nodes and entries are counted from 1.
fn place(number: u64) -> usize {
    usize::try_from(number - 1).unwrap()
}

fn never() -> bool {
    false
}

impl World {
    fn new(seed: u64, size: u64, wrong: Wrong) -> Self {
        let nodes = usize::try_from(size).unwrap();
        let known =
            Known { inboxes: vec![VecDeque::new(); nodes], settled: vec![None; nodes], ..Known::default() };
        Self {
            rng: SmallRng::seed_from_u64(seed),
            wrong,
            known: Arc::new(Mutex::new(known)),
            images: vec![Some(Image::default()); nodes],
            under_way: Vec::new(),
            cut_off: (0, 0),
            asleep: (0, 0),
            crashes: 0,
        }
    }

    async fn run(mut self) -> Result<Tally, String> {
        let mut lives: Vec<Option<Life>> = self.images.iter().map(|_| None).collect();
        for turn in 0..TROUBLED_TURNS + CALM_TURNS {
            let calm = turn >= TROUBLED_TURNS;
            if turn == TROUBLED_TURNS {
                self.known.lock().unwrap().calm = true;
                self.cut_off = (0, 0);
            }
            // A stopped leader wakes behind the same cut, and believes that it still leads.
            if !calm && turn >= self.asleep.1 && self.rng.random_ratio(1, 150) {
                self.part(turn);
            }
            let node = self.rng.random_range(0..lives.len());
            if self.asleep.0 == node as u64 + 1 && turn < self.asleep.1 {
                continue;
            }
            match &mut lives[node] {
                None if calm || self.rng.random_ratio(1, 30) => lives[node] = self.begin(node, calm)?,
                None => {}
                Some(life) => {
                    poll_fn(|cx| {
                        _ = Pin::new(&mut life.drive).poll(cx);
                        Poll::Ready(())
                    })
                    .await;
                    if life.platter.has_ended() || !calm && self.rng.random_ratio(1, 1_500) {
                        self.end(node, lives[node].take());
                    }
                }
            }
            tokio::task::yield_now().await;
            self.post(turn, calm);
            if self.is_over()? {
                return Ok(self.tally(&lives));
            }
        }
        let known = self.known.lock().unwrap();
        Err(format!("they don't come to an end: {:?}, of {} entries", known.settled, known.agreed.len()))
    }

    fn tally(&self, lives: &[Option<Life>]) -> Tally {
        let known = self.known.lock().unwrap();
        let traces = lives.iter().flatten().map(|life| life.platter.taken().1);
        Tally {
            answered: known.answered.len() as u64,
            read: known.read,
            elections: known.leaders.len() as u64,
            crashes: self.crashes,
            rebuilt: known.rebuilt,
            trace: traces.fold(0, |all, trace| all.rotate_left(5) ^ trace),
        }
    }

    /// Parts the network: one node hears nobody, or nobody hears it, or both. It may be stopped for a while, too.
    fn part(&mut self, turn: u64) {
        let leader = self.known.lock().unwrap().leaders.last_key_value().map(|(_, leader)| *leader);
        let any = self.rng.random_range(0..=self.images.len()) as u64;
        let node = leader.filter(|_| self.rng.random_bool(0.5)).unwrap_or(any);
        self.cut_off = match self.rng.random_range(0..6) {
            0 => (node, 0),
            1 => (0, node),
            2 | 3 => (node, node),
            _ => (0, 0),
        };
        if self.rng.random_bool(0.3) {
            self.asleep = (node, turn + self.rng.random_range(20..300));
        }
    }

    fn begin(&mut self, node: usize, calm: bool) -> Result<Option<Life<'static>>, String> {
        let how = if self.rng.random_bool(0.7) { End::PowerCut } else { End::Kill };
        let image = self.images[node].take().expect("it does not live");
        let platter = Platter::new(self.rng.random(), image, self.wrong.fault.filter(|_| !calm));
        if !calm && self.rng.random_bool(0.3) {
            platter.end_after(After::Any(self.rng.random_range(1..800)), how);
        }
        let schedule = Schedule::new(self.rng.random(), 0);
        let begun = Node::begin(node as u64 + 1, self, &platter, &schedule);
        if platter.has_ended() {
            self.images[node] = Some(platter.end(how));
            return Ok(None);
        }
        schedule.spawn(begun?.live());
        Ok(Some(Life { drive: schedule.drive(u64::MAX, &never), platter, how }))
    }

    fn end(&mut self, node: usize, life: Option<Life>) {
        let Some(Life { drive, platter, how }) = life else { return };
        drop(drive);
        self.images[node] = Some(platter.end(how));
        self.crashes += 1;
        let mut known = self.known.lock().unwrap();
        known.inboxes[node].clear();
        known.settled[node] = None;
    }

    /// Letters are lost, late, and come in any order.
    fn post(&mut self, turn: u64, calm: bool) {
        let mut known = self.known.lock().unwrap();
        for letter in known.letters.drain(..) {
            if calm || self.rng.random_ratio(49, 50) {
                let most = if self.rng.random_ratio(1, 20) { 60 } else { 3 };
                self.under_way.push((turn + self.rng.random_range(0..most), letter));
            }
        }
        let (silent, deaf) = self.cut_off;
        for (_, letter) in self.under_way.extract_if(.., |(due, _)| *due <= turn) {
            if letter.from() != silent && letter.to() != deaf {
                let inbox = place(letter.to());
                known.inboxes[inbox].push_back(letter);
            }
        }
    }

    /// All have the same, and have looked at it.
    fn is_over(&self) -> Result<bool, String> {
        let mut known = self.known.lock().unwrap();
        if let Some(wrong) = known.wrong.take() {
            return Err(wrong);
        }
        let last = known.settled[0];
        if !known.look && known.calm && last.is_some() && known.settled.iter().all(|settled| *settled == last)
        {
            known.look = true;
            let lost = known.answered.iter().find(|id| known.agreed.get(place(id.index)) != Some(id));
            if let Some(lost) = lost {
                return Err(format!("{lost} was answered, and is lost"));
            }
        }
        Ok(known.looked == known.settled.len())
    }
}

impl Node {
    fn begin(number: u64, world: &mut World, platter: &Platter, schedule: &Schedule) -> Result<Self, String> {
        // Nobody can be sent a state yet, so everybody keeps all entries.
        let options = StoreOptions { journal_keep_bytes: 1 << 40, ..options(schedule) };
        let opened = store::open_on(&host(platter, schedule), &options);
        let Opened { journal, store, snapshot, replay, events } =
            opened.map_err(|error| format!("node {number} does not open: {error}"))?;
        let checkpoint = snapshot.applied.index;
        let (mut replica, _) = Replica::recover(journal, store, (snapshot, replay), None)
            .map_err(|error| format!("node {number} does not recover: {error}"))?;
        let node = |number| raft::Node { id: number, address: String::new() };
        let charter = ClusterConfig::new(1, (1..=world.images.len() as u64).map(node).collect());
        let part = RaftOptions {
            id: number,
            initial_config: charter,
            seed: world.rng.next_u64(),
            feature_version: FEATURE_VERSION,
        };
        let member = RaftNode::new(part, &mut replica, checkpoint).map_err(|error| error.to_string())?;
        Ok(Self {
            member,
            replica,
            events,
            number,
            waiting: VecDeque::new(),
            readings: VecDeque::new(),
            pace: if world.rng.random_bool(0.5) { 12 } else { world.rng.random_range(2..12) },
            is_idle: world.rng.random_bool(0.3),
            checked: None,
            has_looked: false,
            wrong: world.wrong,
            known: Arc::clone(&world.known),
            platter: platter.clone(),
            schedule: schedule.clone(),
        })
    }

    async fn live(mut self) {
        loop {
            let stepped = self.step();
            // What a dead node did, nobody heard of.
            if self.platter.has_ended() {
                return;
            }
            if let Err(why) = stepped.and_then(|()| self.tell()) {
                self.known.lock().unwrap().wrong = Some(format!("node {}: {why}", self.number));
                return;
            }
            let mut waited = false;
            poll_fn(|cx| {
                cx.waker().wake_by_ref();
                if std::mem::replace(&mut waited, true) { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
        }
    }

    fn step(&mut self) -> Result<(), String> {
        let known = Arc::clone(&self.known);
        let mut known = known.lock().unwrap();
        for letter in std::mem::take(&mut known.inboxes[place(self.number)]) {
            self.member.step(letter);
        }
        let was_back = self.replica.is_ready();
        for _ in 0..self.schedule.below(4) {
            let Ok(event) = self.events.try_recv() else { break };
            if let StoreEvent::Failed { what } = event {
                return Err(what);
            }
            self.replica.handle(&event).map_err(|error| error.to_string())?;
        }
        if !was_back && self.replica.is_ready() {
            known.rebuilt += 1;
            self.checked = None;
        }
        match self.schedule.below(60) {
            drawn if drawn < self.pace => self.member.tick(),
            12..30 if !known.calm && self.replica.in_flight() < 6 => {
                let is_asked = !self.is_idle || self.schedule.below(500) == 0;
                if let Some(id) = self.member.next_log_id(&self.replica).filter(|_| is_asked) {
                    let entry = known.entries.fill(&mut self.replica, id, &self.schedule);
                    self.member
                        .append(&mut self.replica, id, entry, Awaited::Durable)
                        .map_err(|error| error.to_string())?;
                    self.waiting.push_back(id);
                }
            }
            32..36 if self.member.next_log_id(&self.replica).is_some() => {
                let question = if self.wrong.unasked { 0 } else { self.member.read_index() };
                let answered = known.answered.iter().map(|id| id.index).max().unwrap_or_default();
                self.readings.push_back(Reading { question, last: self.replica.last().index, answered });
            }
            30 => _ = self.replica.begin_checkpoint(),
            31 if !known.calm && self.schedule.below(20) == 0 => {
                self.member.transfer_leader(1 + self.schedule.below(known.inboxes.len()) as u64);
            }
            _ => {}
        }
        self.member.advance(&mut self.replica).map_err(|error| error.to_string())
    }

    /// What others hear of a step.
    fn tell(&mut self) -> Result<(), String> {
        let known = Arc::clone(&self.known);
        let mut known = known.lock().unwrap();
        known.letters.extend(self.member.take_messages());
        let committed = self.member.commit_index();
        for index in known.agreed.len() as u64 + 1..=committed {
            let id = self.member.log_id(index).ok_or("an entry that is agreed upon is not there")?;
            known.agreed.push(id);
        }
        if committed > 0 && self.member.log_id(committed) != known.agreed.get(place(committed)).copied() {
            return Err(format!("entry {committed} was agreed upon twice"));
        }
        let next = self.member.next_log_id(&self.replica);
        if let Some(next) = next {
            let leader = *known.leaders.entry(next.term).or_insert(self.number);
            if leader != self.number {
                return Err(format!("it leads in term {}, and so does {leader}", next.term));
            }
        }
        if next.is_none() {
            // Whether it happened is not known.
            self.waiting.clear();
            self.readings.clear();
        }
        let confirmed = self.member.confirmed_read();
        while let Some(reading) =
            self.readings.pop_front_if(|reading| reading.question <= confirmed && reading.last <= committed)
        {
            known.read += 1;
            if reading.last < reading.answered {
                return Err(format!(
                    "it says that {} is the last, and {} was answered",
                    reading.last, reading.answered
                ));
            }
        }
        let early = self.wrong.early_answers;
        while let Some(id) = self.waiting.pop_front_if(|id| early || id.index <= committed) {
            known.answered.push(id);
        }
        if !self.member.is_up_to_date(&self.replica) {
            return Ok(());
        }
        let last = self.replica.last();
        if self.checked != Some(last) {
            known.entries.check(&self.replica)?;
            self.checked = Some(last);
        }
        known.settled[place(self.number)] = (last.index == committed).then_some(last);
        if known.look && !std::mem::replace(&mut self.has_looked, true) {
            let Known { entries, agreed, .. } = &*known;
            entries.look(&self.replica, agreed)?;
            known.looked += 1;
        }
        Ok(())
    }
}
