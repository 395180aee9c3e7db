//! Journals that are cut off: whatever the order of appends and cuts, and wherever a life ends, the next one finds what one of the latest
//! of them left, and never less than was reported as lasting.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use bbq_store::{self as store, Awaited, EntryBuilder, Journal, Opened, StoreEvent, StoreOptions};
use bbq_types::{Command, Content, LogId, Publication, QueueId, Timestamp};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::mpsc::UnboundedReceiver;

use super::life::host;
use super::platter::{After, End, Fault, Image, Kind, Platter};
use super::schedule::Schedule;

/// What making and removing segments consists of.
const RARE: [Kind; 4] = [Kind::Create, Kind::Remove, Kind::SyncDirectory, Kind::SyncAll];
/// The most steps of a life.
const STEPS: u64 = 1_000;

/// A journal's entries: the term of each, and a number of its own.
type Entries = Vec<(u64, u32)>;

/// What may be found, each after one more order than the one before. The first was reported as lasting.
#[derive(Debug, Default)]
struct Known {
    left: VecDeque<Entries>,
    /// The place behind each cut that was not reported yet.
    cuts: VecDeque<usize>,
    numbered: u32,
    cut: u64,
}

impl Known {
    fn now(&self) -> &Entries {
        self.left.back().expect("there is a last one")
    }

    /// What this one left, and all later ones, is all that may be found from now on.
    fn lasts(&mut self, place: usize) {
        self.left.drain(..place);
        self.cuts.iter_mut().for_each(|cut| *cut -= place);
    }

    /// Takes note of what was reported; `durable` if no cut is under way.
    fn hear(&mut self, event: &StoreEvent) {
        if let StoreEvent::Cut { .. } = event {
            let place = self.cuts.pop_front().expect("it was ordered");
            self.lasts(place);
        } else if let StoreEvent::Durable { index, .. } = event
            && self.cuts.is_empty()
        {
            let index = usize::try_from(*index).unwrap();
            // What was cut off before is not among them any more.
            let place = self.left.iter().position(|entries| entries.len() == index).expect("it was appended");
            self.lasts(place);
        }
    }
}

/// Some lives of a journal: how often it was cut off, or what does not hold.
pub fn run(seed: u64, fault: Option<Fault>) -> Result<u64, String> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let known = Arc::new(Mutex::new(Known { left: [Entries::new()].into(), ..Known::default() }));
    let mut image = Image::default();
    for _ in 0..rng.random_range(2..7) {
        let how = if rng.random_bool(0.7) { End::PowerCut } else { End::Kill };
        let platter = Platter::new(rng.random(), image, fault);
        match rng.random_range(0..3) {
            0 => platter.end_after(After::Any(rng.random_range(1..200)), how),
            1 => {
                let kind = RARE[rng.random_range(0..RARE.len())];
                platter.end_after(After::Some(kind, rng.random_range(1..8), rng.random_range(0..6)), how);
            }
            _ => {}
        }
        live(&platter, rng.random(), &known)?;
        image = platter.end(how);
    }
    live(&Platter::new(0, image, None), 0, &known)?;
    Ok(known.lock().unwrap().cut)
}

/// One life: the journal opens with what may be there, and goes on.
fn live(platter: &Platter, seed: u64, known: &Arc<Mutex<Known>>) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.map_err(|error| error.to_string())?.block_on(tokio::task::coop::unconstrained(async {
        let schedule = Schedule::new(seed, 0);
        let options = StoreOptions { segment_bytes: 64 << 10, ..StoreOptions::default() };
        let opened = match store::open_on(&host(platter, &schedule), &options) {
            // It ended while it opened: what is left is for the next.
            Err(_) | Ok(_) if platter.has_ended() => return Ok(()),
            Err(error) => return Err(format!("it does not open: {error}")),
            Ok(opened) => opened,
        };
        let Opened { journal, replay, events, store, .. } = opened;
        let mut found = Entries::new();
        for entry in replay {
            let entry = entry.map_err(|error| error.to_string())?;
            let Some(Command::FireTimers { limit }) = entry.commands.first() else {
                return Err(format!("entry {} is another one", entry.id));
            };
            found.push((entry.id.term, *limit));
        }
        {
            let mut known = known.lock().unwrap();
            if !known.left.contains(&found) {
                return Err(format!("{found:?} was found, which is none of {:?}", known.left));
            }
            known.left = [found].into();
            known.cuts.clear();
        }
        schedule.spawn(go_on(journal, events, Arc::clone(known), schedule.clone()));
        schedule.drive(STEPS, &|| platter.has_ended()).await;
        drop(store);
        Ok(())
    }))
}

/// Appends and cuts off, until the life ends.
async fn go_on(
    mut journal: Journal,
    mut events: UnboundedReceiver<StoreEvent>,
    known: Arc<Mutex<Known>>,
    schedule: Schedule,
) {
    let mut term = journal.last().term + 1;
    loop {
        let choice = schedule.draw(|rng| rng.random_range(0..100));
        let waits = known.lock().unwrap().left.len() > 20;
        if waits || choice < 40 {
            // Whoever appends nothing waits for nothing.
            if known.lock().unwrap().left.len() > 1 {
                let event = events.recv().await.expect("the journal's task runs");
                journal.handle(&event);
                known.lock().unwrap().hear(&event);
            }
        } else if choice < 90 {
            let id = LogId { term, index: journal.last().index + 1 };
            let mut entry = EntryBuilder::new(Timestamp(1));
            {
                let mut known = known.lock().unwrap();
                known.numbered += 1;
                entry.push(&Command::FireTimers { limit: known.numbered });
                let mut entries = known.now().clone();
                entries.push((term, known.numbered));
                known.left.push_back(entries);
            }
            let size =
                schedule.draw(|rng| if rng.random_ratio(1, 4) { rng.random_range(0..40_000) } else { 9 });
            let messages = vec![Content(vec![7; size].into())];
            entry.push(&Command::Publish(Publication::to(QueueId(0), messages)));
            journal.append(id, entry, Awaited::Durable);
        } else {
            let last = {
                let mut known = known.lock().unwrap();
                let mut entries = known.now().clone();
                let most = entries.len();
                entries.truncate(schedule.draw(|rng| rng.random_range(0..=most)));
                let last =
                    LogId { term: entries.last().map_or(0, |(term, _)| *term), index: entries.len() as u64 };
                let place = known.left.len();
                known.left.push_back(entries);
                known.cuts.push_back(place);
                known.cut += 1;
                last
            };
            journal.cut(last);
            term += 1;
        }
        // Others have their turn.
        tokio::task::yield_now().await;
    }
}
