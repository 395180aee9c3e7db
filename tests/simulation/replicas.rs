//! A replica whose journal is cut off, as it happens to one that followed a leader of whom the others know nothing: whatever is under way
//! then, a checkpoint above all, its state is that of the entries that are left.

use std::sync::{Arc, Mutex};

use bbq::raft::replica::Replica;
use bbq_store::{self as store, Awaited, Opened, StoreEvent, StoreOptions};
use bbq_types::LogId;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::mpsc::UnboundedReceiver;

use super::entries::Entries;
use super::life::host;
use super::platter::{After, End, Image, Platter};
use super::schedule::Schedule;

/// The most steps of a life.
const STEPS: u64 = 1_500;

#[derive(Default)]
struct Known {
    entries: Entries,
    /// The entries of the journal as it is now.
    left: Vec<LogId>,
    committed: u64,
    terms: u64,
    rebuilt: u64,
    wrong: Option<String>,
}

/// Some lives of a replica: how often its state was built anew, or what does not hold.
pub fn run(seed: u64) -> Result<u64, String> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let known = Arc::new(Mutex::new(Known::default()));
    let mut image = Image::default();
    for _ in 0..rng.random_range(2..5) {
        let how = if rng.random_bool(0.7) { End::PowerCut } else { End::Kill };
        let platter = Platter::new(rng.random(), image, None);
        if rng.random_bool(0.6) {
            platter.end_after(After::Any(rng.random_range(1..600)), how);
        }
        live(&platter, rng.random(), &known)?;
        image = platter.end(how);
    }
    live(&Platter::new(0, image, None), 0, &known)?;
    let known = known.lock().unwrap();
    Ok(known.rebuilt)
}

/// A store of small files, which has much to do.
pub fn options(schedule: &Schedule) -> StoreOptions {
    StoreOptions {
        segment_bytes: 64 << 10,
        checkpoint_journal_bytes: 64 << 10,
        memtable_tracked_max: 5 + schedule.below(500) as u64,
        ..StoreOptions::default()
    }
}

fn live(platter: &Platter, seed: u64, known: &Arc<Mutex<Known>>) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.map_err(|error| error.to_string())?.block_on(tokio::task::coop::unconstrained(async {
        let schedule = Schedule::new(seed, 0);
        let opened = match store::open_on(&host(platter, &schedule), &options(&schedule)) {
            Err(_) | Ok(_) if platter.has_ended() => return Ok(()),
            Err(error) => return Err(format!("it does not open: {error}")),
            Ok(opened) => opened,
        };
        let Opened { journal, store, snapshot, replay, events } = opened;
        let (mut replica, _) = Replica::recover(journal, store, (snapshot, replay), None)
            .map_err(|error| format!("it does not recover: {error}"))?;
        // Before anything else: a checkpoint may take nothing that can be cut off.
        replica.journal.commit(known.lock().unwrap().committed);
        known.lock().unwrap().found(&replica)?;
        let node = Node { replica, events, known: Arc::clone(known), schedule: schedule.clone() };
        schedule.spawn(node.go_on());
        let is_wrong = || known.lock().unwrap().wrong.is_some();
        schedule.drive(STEPS, &|| platter.has_ended() || is_wrong()).await;
        known.lock().unwrap().wrong.take().map_or(Ok(()), Err)
    }))
}

impl Known {
    /// A start found this: nothing that was agreed upon is missing.
    fn found(&mut self, replica: &Replica) -> Result<(), String> {
        let last = replica.last();
        if last.index < self.committed {
            return Err(format!("it ends with {last}, and {} entries were agreed upon", self.committed));
        }
        // A cut that was not reported may have happened or not; then the last entry tells which journal it is.
        if let Some(place) = self.left.iter().position(|id| *id == last) {
            self.left.truncate(place + 1);
        } else if last.index > 0 {
            return Err(format!("{last} was cut off"));
        } else {
            self.left.clear();
        }
        self.terms += 1;
        self.look(replica)
    }

    fn look(&mut self, replica: &Replica) -> Result<(), String> {
        if replica.last().index > 0 {
            self.entries.check(replica)?;
        }
        self.entries.look(replica, &self.left)
    }
}

struct Node {
    replica: Replica,
    events: UnboundedReceiver<StoreEvent>,
    known: Arc<Mutex<Known>>,
    schedule: Schedule,
}

impl Node {
    async fn go_on(mut self) {
        while let Ok(()) = self.step().await.map_err(|why| self.known.lock().unwrap().wrong = Some(why)) {
            tokio::task::yield_now().await;
        }
    }

    fn draw(&self, most: u64) -> u64 {
        self.schedule.draw(|rng| rng.random_range(0..most))
    }

    async fn step(&mut self) -> Result<(), String> {
        let in_flight = self.replica.last().index - self.replica.journal.durable();
        match self.draw(100) {
            _ if in_flight > 6 => self.hear().await,
            0..50 => self.append(),
            50..75 if in_flight > 0 || self.replica.store.checkpoint_running() => self.hear().await,
            75..85 => {
                // The others agree to some of what is on disk.
                let mut known = self.known.lock().unwrap();
                known.committed += self.draw(self.replica.journal.durable() + 1 - known.committed);
                self.replica.journal.commit(known.committed);
                Ok(())
            }
            85..92 => {
                self.replica.begin_checkpoint();
                Ok(())
            }
            92..96 => self.cut().await,
            _ => Ok(()),
        }
    }

    async fn hear(&mut self) -> Result<(), String> {
        let event = self.events.recv().await.ok_or("the store's threads ended")?;
        if let StoreEvent::Failed { what } = event {
            return Err(what);
        }
        self.replica.handle(&event).map_err(|error| error.to_string())
    }

    fn append(&mut self) -> Result<(), String> {
        let mut known = self.known.lock().unwrap();
        let id = LogId { term: known.terms, index: self.replica.last().index + 1 };
        let entry = known.entries.fill(&mut self.replica, id, &self.schedule);
        self.replica.append(id, entry, Awaited::Durable).unwrap();
        known.left.push(id);
        known.entries.check(&self.replica)
    }

    /// Another leader knows nothing of the last entries.
    async fn cut(&mut self) -> Result<(), String> {
        let last = {
            let mut known = self.known.lock().unwrap();
            let kept = known.committed + self.draw(self.replica.last().index + 1 - known.committed);
            let kept = usize::try_from(kept).unwrap();
            known.terms += 1;
            kept.checked_sub(1).map_or(LogId::default(), |place| known.left[place])
        };
        self.replica.truncate(last);
        while !self.replica.is_ready() {
            self.hear().await?;
        }
        let mut known = self.known.lock().unwrap();
        known.left.truncate(usize::try_from(last.index).unwrap());
        known.rebuilt += 1;
        known.look(&self.replica)
    }
}
