//! A deterministic, single-threaded task scheduler.
//!
//! A step is one poll of one task. The seed, not the order of wake-ups, picks which ready task runs next, so
//! the same seed always takes the same steps.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::JoinHandle;

use bbq_store::env::{BlockingFuture, Task, Threads};
use rand::rngs::SmallRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};

type Id = u32;

/// A handle to the scheduler, shared by its tasks and their wakers.
#[derive(Clone)]
pub struct Scheduler(Arc<Mutex<State>>);

struct State {
    rng: SmallRng,
    ready: BTreeSet<Id>,
    spawned: Vec<(Id, Task)>,
    next: Id,
    steps: u64,
    /// A hash of the steps so far.
    trace: u64,
    /// Wakes the [`Drive`] future.
    driver: Option<Waker>,
    /// A deliberate bug: this many wake-ups in 10,000 are lost.
    lost_wakes: u32,
}

/// Runs tasks until `is_done` returns true or `steps` run out. Resolves to true in the first case.
pub struct Drive<'a> {
    scheduler: Scheduler,
    tasks: BTreeMap<Id, Task>,
    steps: u64,
    is_done: &'a dyn Fn() -> bool,
}

struct TaskWaker {
    id: Id,
    scheduler: Scheduler,
}

impl Scheduler {
    pub fn new(seed: u64, lost_wakes: u32) -> Self {
        Self(Arc::new(Mutex::new(State {
            rng: SmallRng::seed_from_u64(seed),
            ready: BTreeSet::new(),
            spawned: Vec::new(),
            next: 0,
            steps: 0,
            trace: 0,
            driver: None,
            lost_wakes,
        })))
    }

    fn with<T>(&self, f: impl FnOnce(&mut State) -> T) -> T {
        f(&mut self.0.lock().unwrap())
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.with(|state| {
            let id = state.next;
            state.next += 1;
            state.spawned.push((id, Box::pin(task)));
            state.ready.insert(id);
            if let Some(driver) = state.driver.take() {
                driver.wake();
            }
        });
    }

    /// Draws from the seeded random number generator.
    pub fn draw<T>(&self, draw: impl FnOnce(&mut SmallRng) -> T) -> T {
        self.with(|state| draw(&mut state.rng))
    }

    /// A random number in `0..max`.
    pub fn below(&self, max: usize) -> usize {
        self.draw(|rng| rng.random_range(0..max))
    }

    /// The number of steps so far, and a hash of them.
    pub fn progress(&self) -> (u64, u64) {
        self.with(|state| (state.steps, state.trace))
    }

    /// Adds a value to the trace, which must be identical in every run of a seed.
    pub fn note(&self, value: u64) {
        self.with(|state| state.note(value));
    }

    /// Runs `future`, but may drop it at any await point. Returns `None` in that case.
    pub async fn unless_cancelled<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let mut future = std::pin::pin!(future);
        std::future::poll_fn(|cx| match future.as_mut().poll(cx) {
            Poll::Ready(done) => Poll::Ready(Some(done)),
            Poll::Pending if self.draw(|rng| rng.random_ratio(1, 40)) => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        })
        .await
    }

    pub fn drive<'a>(&self, steps: u64, is_done: &'a dyn Fn() -> bool) -> Drive<'a> {
        Drive { scheduler: self.clone(), tasks: BTreeMap::new(), steps, is_done }
    }
}

impl Drive<'_> {
    /// Allows `steps` further steps.
    pub fn extend(&mut self, steps: u64) {
        self.steps = steps;
    }
}

impl State {
    fn note(&mut self, value: u64) {
        self.trace = (self.trace.rotate_left(5) ^ value).wrapping_mul(0x517c_c1b7_2722_0a95);
    }

    /// Picks the next task to poll.
    fn pick(&mut self) -> Option<Id> {
        if self.ready.is_empty() {
            return None;
        }
        let at = self.rng.random_range(0..self.ready.len());
        let id = self.ready.iter().nth(at).copied()?;
        self.ready.remove(&id);
        self.steps += 1;
        self.note(u64::from(id));
        Some(id)
    }
}

impl Future for Drive<'_> {
    type Output = bool;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<bool> {
        let this = &mut *self;
        // Yield to tokio every few steps, so that its timers fire.
        let turns = this.scheduler.draw(|rng| rng.random_range(1..30));
        for _ in 0..turns {
            if (this.is_done)() {
                return Poll::Ready(true);
            }
            let (spawned, picked) = this.scheduler.with(|state| {
                let spawned = std::mem::take(&mut state.spawned);
                let picked = state.pick();
                if picked.is_none() {
                    state.driver = Some(cx.waker().clone());
                }
                (spawned, picked)
            });
            this.tasks.extend(spawned);
            let Some(id) = picked else { return Poll::Pending };
            if this.steps == 0 {
                return Poll::Ready(false);
            }
            this.steps -= 1;
            let Some(task) = this.tasks.get_mut(&id) else { continue };
            let waker = Waker::from(Arc::new(TaskWaker { id, scheduler: this.scheduler.clone() }));
            if task.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                this.tasks.remove(&id);
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.scheduler.with(|state| {
            if state.lost_wakes > 0 && state.rng.random_ratio(state.lost_wakes, 10_000) {
                return;
            }
            state.ready.insert(self.id);
            if let Some(driver) = state.driver.take() {
                driver.wake();
            }
        });
    }
}

impl std::fmt::Debug for Scheduler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (steps, trace) = self.progress();
        write!(f, "Schedule({steps} steps, {trace:016x})")
    }
}

impl Threads for Scheduler {
    fn spawn(&self, _: &'static str, task: Task) -> io::Result<Option<JoinHandle<()>>> {
        self.spawn(task);
        Ok(None)
    }

    fn spawn_blocking(&self, call: Box<dyn FnOnce() + Send>) -> BlockingFuture {
        let (done, ran) = tokio::sync::oneshot::channel();
        let scheduler = self.clone();
        self.spawn(async move {
            std::future::poll_fn(|cx| scheduler.poll_yield(cx)).await;
            call();
            let _ = done.send(());
        });
        Box::pin(async move { ran.await.map_err(|_| "the reader failed".to_owned()) })
    }

    fn poll_yield(&self, cx: &mut Context<'_>) -> Poll<()> {
        if self.draw(|rng| rng.next_u32().is_multiple_of(2)) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(())
    }
}
