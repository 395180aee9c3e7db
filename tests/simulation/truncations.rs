//! Journal truncation under crashes.
//!
//! Appends and truncations are interleaved at random, and the process crashes at any point. After recovery,
//! the journal must be in a state that it was in before, no older than the last one reported as durable.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use bbq_harness::within;
use bbq_store::{EntryBuilder, Journal, NotifyOn, Opened, StoreEvent, StoreOptions};
use bbq_types::{Command, Content, LogId, Publication, QueueId, Timestamp};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::mpsc::UnboundedReceiver;

use super::disk::{Bug, Crash, CrashPoint, Image, Op, SimDisk};
use super::incarnation::host;
use super::scheduler::Scheduler;

/// The disk operations involved in creating and removing segments.
const RARE: [Op; 4] = [Op::Create, Op::Remove, Op::SyncDirectory, Op::SyncAll];
/// The step limit of an incarnation.
const STEPS: u64 = 1_000;

/// A journal's entries, each as its term and a unique number.
type Entries = Vec<(u64, u32)>;

/// The model of the journal.
#[derive(Debug, Default)]
struct Model {
    /// The states that recovery may find: the last durable one, then one per later append or truncation.
    states: VecDeque<Entries>,
    /// For each unconfirmed truncation, the position in `states` of its result.
    truncations: VecDeque<usize>,
    last_number: u32,
    cut: u64,
}

impl Model {
    fn current(&self) -> &Entries {
        self.states.back().expect("there is always a state")
    }

    /// Drops the states before `position`, which is now durable.
    fn make_durable(&mut self, position: usize) {
        self.states.drain(..position);
        self.truncations.iter_mut().for_each(|cut| *cut -= position);
    }

    /// Updates the model from a journal event. `Durable` is ignored while a truncation is pending.
    fn on_event(&mut self, event: &StoreEvent) {
        if let StoreEvent::Truncated { .. } = event {
            let position = self.truncations.pop_front().expect("a truncation was requested");
            self.make_durable(position);
        } else if let StoreEvent::Durable { index, .. } = event
            && self.truncations.is_empty()
        {
            let index = usize::try_from(*index).unwrap();
            // No truncation is pending, so the length identifies the state.
            let position = self
                .states
                .iter()
                .position(|entries| entries.len() == index)
                .expect("the entry was appended");
            self.make_durable(position);
        }
    }
}

/// Runs a seed. Returns the number of truncations, or the violation.
pub fn run(seed: u64, bug: Option<Bug>) -> Result<u64, String> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let model = Arc::new(Mutex::new(Model { states: [Entries::new()].into(), ..Model::default() }));
    let mut image = Image::default();
    for _ in 0..rng.random_range(2..7) {
        let crash = if rng.random_bool(0.7) { Crash::PowerCut } else { Crash::Kill };
        let disk = SimDisk::new(rng.random(), image, bug);
        match rng.random_range(0..3) {
            0 => disk.crash_after(CrashPoint::Any(rng.random_range(1..200)), crash),
            1 => {
                let kind = RARE[rng.random_range(0..RARE.len())];
                disk.crash_after(
                    CrashPoint::Some(kind, rng.random_range(1..8), rng.random_range(0..6)),
                    crash,
                );
            }
            _ => {}
        }
        run_incarnation(&disk, rng.random(), &model)?;
        image = disk.end(crash);
    }
    run_incarnation(&SimDisk::new(0, image, None), 0, &model)?;
    Ok(model.lock().unwrap().cut)
}

/// One incarnation: recovers the journal, checks it, and keeps changing it until the crash.
fn run_incarnation(disk: &SimDisk, seed: u64, model: &Arc<Mutex<Model>>) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.map_err(|error| error.to_string())?.block_on(tokio::task::coop::unconstrained(async {
        let scheduler = Scheduler::new(seed, 0);
        let options = StoreOptions { segment_bytes: 64 << 10, ..StoreOptions::default() };
        let opened = match bbq_store::open_with_env(&host(disk, &scheduler), &options) {
            // It crashed during recovery; the next incarnation checks the result.
            Err(_) | Ok(_) if disk.has_crashed() => return Ok(()),
            Err(error) => return Err(format!("cannot open the store: {error}")),
            Ok(opened) => opened,
        };
        let Opened { journal, replay, events, store, .. } = opened;
        let mut found = Entries::new();
        for entry in replay {
            let entry = entry.map_err(|error| error.to_string())?;
            let Some(Command::FireTimers { limit }) = entry.commands.first() else {
                return Err(format!("entry {} has unexpected contents", entry.id));
            };
            found.push((entry.id.term, *limit));
        }
        {
            let mut model = model.lock().unwrap();
            if !model.states.contains(&found) {
                return Err(format!("recovered {found:?}, expected one of {:?}", model.states));
            }
            model.states = [found].into();
            model.truncations.clear();
        }
        scheduler.spawn(mutate(journal, events, Arc::clone(model), scheduler.clone()));
        scheduler.drive(STEPS, &|| disk.has_crashed()).await;
        drop(store);
        Ok(())
    }))
}

/// Appends and truncates at random, forever.
async fn mutate(
    mut journal: Journal,
    mut events: UnboundedReceiver<StoreEvent>,
    model: Arc<Mutex<Model>>,
    scheduler: Scheduler,
) {
    let mut term = journal.last_id().term + 1;
    loop {
        let choice = scheduler.draw(|rng| rng.random_range(0..100));
        let must_wait = model.lock().unwrap().states.len() > 20;
        if must_wait || choice < 40 {
            // With nothing outstanding, no event would come.
            if model.lock().unwrap().states.len() > 1 {
                let event = events.recv().await.expect("the journal's task is running");
                journal.handle(&event);
                model.lock().unwrap().on_event(&event);
            }
        } else if choice < 90 {
            let id = LogId { term, index: journal.last_id().index + 1 };
            let mut entry = EntryBuilder::new(Timestamp(1));
            {
                let mut model = model.lock().unwrap();
                model.last_number += 1;
                entry.push(&Command::FireTimers { limit: model.last_number });
                let mut entries = model.current().clone();
                entries.push((term, model.last_number));
                model.states.push_back(entries);
            }
            let size =
                scheduler.draw(|rng| if rng.random_ratio(1, 4) { rng.random_range(0..40_000) } else { 9 });
            let messages = vec![Content(vec![7; size].into())];
            entry.push(&Command::Publish(Publication::to(QueueId(0), messages)));
            journal.append(id, entry, NotifyOn::Durable);
        } else {
            let last = {
                let mut model = model.lock().unwrap();
                let mut entries = model.current().clone();
                let max = entries.len();
                entries.truncate(scheduler.draw(|rng| rng.random_range(0..=max)));
                let last =
                    LogId { term: entries.last().map_or(0, |(term, _)| *term), index: entries.len() as u64 };
                let position = model.states.len();
                model.states.push_back(entries);
                model.truncations.push_back(position);
                model.cut += 1;
                last
            };
            journal.truncate(last);
            term += 1;
        }
        // Let the other tasks run.
        tokio::task::yield_now().await;
    }
}

/// If another node has lost data unnoticed, this file is the only copy of confirmed messages.
#[tokio::test(flavor = "multi_thread")]
async fn truncated_entries_are_saved_in_a_file() {
    let directory = tempfile::tempdir().unwrap();
    let Opened { mut journal, mut events, store: _store, .. } =
        bbq_store::open(directory.path(), &StoreOptions::default()).unwrap();
    // Only a Raft log saves them.
    journal.reader().open_cluster_config().unwrap().0.write(b"config").unwrap();
    let mut until = async |journal: &mut Journal, is_awaited: fn(&StoreEvent) -> bool| loop {
        let event = within("an event", events.recv()).await.unwrap();
        journal.handle(&event);
        if is_awaited(&event) {
            break;
        }
    };
    for (index, body) in [(1, "remains"), (2, "replaced")] {
        let mut entry = EntryBuilder::new(Timestamp(1));
        entry.push(&Command::Publish(Publication::to(QueueId(0), vec![Content(body.into())])));
        journal.append(LogId { term: 1, index }, entry, NotifyOn::Durable);
    }
    until(&mut journal, |event| matches!(event, StoreEvent::Durable { index: 2, .. })).await;
    journal.truncate(LogId { term: 1, index: 1 });
    until(&mut journal, |event| matches!(event, StoreEvent::Truncated { .. })).await;

    let saved = std::fs::read(directory.path().join(format!("journal/truncated-{:020}-1.bin", 2))).unwrap();
    let saved = String::from_utf8_lossy(&saved);
    assert!(saved.contains("replaced") && !saved.contains("remains"), "{saved:?}");
}
