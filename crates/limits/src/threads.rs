//! The server's threads: one while the load is light, and all cores while it is not.
//!
//! tokio's work stealing wakes a second thread for almost every event, which costs more than a small call. So the
//! server runs on a *home* runtime with one worker, which also polls the sockets. A [`movable`] task moves to a *pool*,
//! with a worker for each core, for two reasons: the tasks need a whole core, or this task takes long steps.
//!
//! Invariants:
//! - A task moves only between two polls, and keeps its waker. Some futures, such as quinn's, store it only once.
//! - A movable task ends, panics and is cancelled like any other, wherever it is.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::io;
use std::ops::ControlFlow::{self, Break, Continue};
use std::panic::resume_unwind;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The period over which the load is measured. All times are in microseconds.
const WINDOW: u64 = 200_000;
/// How often a thread reads its CPU time, which takes a system call.
const SAMPLE_INTERVAL: u64 = 10_000;
/// The tasks are spread once they use this many percent of a core. CPU time counts, and not elapsed time: if other
/// programs have the remaining cores, more threads would only add context switches.
const BUSY_PERCENT: u64 = 90;
/// How long all tasks stay in the pool after a busy window.
const SPREAD_TIME: u64 = 4 * WINDOW;
/// A task whose poll takes this long is likely to have more such polls.
const LONG_POLL: u64 = 10_000;
/// How long a task stays in the pool after a long poll, or after announcing one.
const LONG_STEP_TIME: u64 = 100_000;

static THREADS: OnceLock<Threads> = OnceLock::new();

thread_local! {
    /// When this thread last read its CPU time, and the reading.
    static SAMPLE: Cell<Option<(u64, u64)>> = const { Cell::new(None) };
    /// Whether the task that is being polled has called [`expect_long_step`].
    static EXPECTS_LONG_STEP: Cell<bool> = const { Cell::new(false) };
}

/// Starts both runtimes with the options of `builder`, and returns the home runtime. `cpu_time` returns the CPU time of
/// the calling thread. Only the first call in a process makes tasks move.
///
/// # Errors
/// If a runtime cannot be created.
pub fn start(builder: impl Fn() -> Builder, cpu_time: fn() -> Duration) -> io::Result<Runtime> {
    let started = Instant::now();
    let (home, threads) = Threads::start(builder, Box::new(move || micros(started.elapsed())), cpu_time)?;
    THREADS.get_or_init(|| threads);
    Ok(home)
}

/// Runs `task` on the threads that the load calls for. Spawn the result. Without [`start`], the task stays where it is.
pub fn movable<F>(task: F) -> impl Future<Output = F::Output> + Send + 'static
where
    F: Future<Output: Send> + Send + 'static,
{
    let task = Box::pin(task);
    async move {
        match THREADS.get() {
            Some(threads) => threads.run(task).await,
            None => task.await,
        }
    }
}

/// Moves the calling task to the pool when it next yields, so that its next step holds up no connection.
pub fn expect_long_step() {
    EXPECTS_LONG_STEP.set(true);
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Home,
    Pool,
}

/// Decides from the CPU time of all workers until when the tasks belong in the pool.
#[derive(Default)]
struct Load {
    window_start: AtomicU64,
    /// The CPU time since `window_start`.
    used: AtomicU64,
    spread_until: AtomicU64,
}

impl Load {
    fn record(&self, now: u64, cpu_time: u64) {
        self.used.fetch_add(cpu_time, Relaxed);
        let window_start = self.window_start.load(Relaxed);
        let elapsed = now.saturating_sub(window_start);
        if elapsed >= WINDOW
            && self.window_start.compare_exchange(window_start, now, Relaxed, Relaxed).is_ok()
            && self.used.swap(0, Relaxed) * 100 >= elapsed * BUSY_PERCENT
        {
            self.spread_until.store(now + SPREAD_TIME, Relaxed);
        }
    }
}

type Clock = Box<dyn Fn() -> u64 + Send + Sync>;

struct Threads {
    home: Handle,
    pool: Runtime,
    now: Clock,
    cpu_time: fn() -> Duration,
    load: Load,
}

struct Task<F> {
    future: Pin<Box<F>>,
    relay: Arc<Relay>,
    /// Until when the task's long steps keep it in the pool.
    in_pool_until: u64,
}

/// A [`Task`]'s waker, which wakes whichever of tokio's tasks has polled it last.
struct Relay(Mutex<Waker>);

impl Relay {
    fn target(&self) -> MutexGuard<'_, Waker> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.target().wake_by_ref();
    }
}

impl Threads {
    fn start(
        builder: impl Fn() -> Builder,
        now: Clock,
        cpu_time: fn() -> Duration,
    ) -> io::Result<(Runtime, Self)> {
        // Unlike a current-thread runtime, this one allows `block_in_place`.
        let home = builder().worker_threads(1).thread_name("bbq-home").build()?;
        let pool = builder().thread_name("bbq-pool").build()?;
        let threads = Self { home: home.handle().clone(), pool, now, cpu_time, load: Load::default() };
        Ok((home, threads))
    }

    /// Polls `future` in the calling task while that is in the right place, and otherwise in a task of the other runtime.
    async fn run<F>(&'static self, future: Pin<Box<F>>) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let (here, there, other_runtime) = if Handle::current().id() == self.home.id() {
            (Place::Home, Place::Pool, self.pool.handle())
        } else {
            (Place::Pool, Place::Home, &self.home)
        };
        let relay = Arc::new(Relay(Mutex::new(Waker::noop().clone())));
        let mut task = Task { future, relay, in_pool_until: 0 };
        loop {
            task = match self.stay(here, task).await {
                Break(output) => return output,
                Continue(task) => task,
            };
            // Dropping the set cancels the visit.
            let mut visit = JoinSet::new();
            visit.spawn_on(self.stay(there, task), other_runtime);
            task = match visit.join_next().await {
                Some(Ok(Break(output))) => return output,
                Some(Ok(Continue(task))) => task,
                Some(Err(error)) if error.is_panic() => resume_unwind(error.into_panic()),
                // The other runtime has shut down, so the process is exiting.
                Some(Err(_)) | None => pending().await,
            };
        }
    }

    /// Polls `task` until it ends, or no longer belongs in `place`.
    async fn stay<F: Future>(&self, place: Place, mut task: Task<F>) -> ControlFlow<F::Output, Task<F>> {
        let waker = Waker::from(Arc::clone(&task.relay));
        let output = poll_fn(|cx| {
            let start = (self.now)();
            let belongs_in_pool = start < task.in_pool_until.max(self.load.spread_until.load(Relaxed));
            if belongs_in_pool != (place == Place::Pool) {
                return Poll::Ready(None);
            }
            task.relay.target().clone_from(cx.waker());
            let polled = task.future.as_mut().poll(&mut Context::from_waker(&waker));
            let end = (self.now)();
            if EXPECTS_LONG_STEP.take() || end.saturating_sub(start) >= LONG_POLL {
                task.in_pool_until = end + LONG_STEP_TIME;
            }
            self.sample(end);
            polled.map(Some)
        });
        output.await.map_or_else(|| Continue(task), Break)
    }

    /// Adds this thread's CPU time to the load, if that is due.
    fn sample(&self, now: u64) {
        let previous = SAMPLE.get();
        if previous.is_none_or(|(at, _)| now >= at + SAMPLE_INTERVAL) {
            let cpu_time = micros((self.cpu_time)());
            SAMPLE.set(Some((now, cpu_time)));
            self.load.record(now, previous.map_or(0, |(_, before)| cpu_time.saturating_sub(before)));
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
    use tokio::task::JoinHandle;

    use super::Place::{Home, Pool};
    use super::*;

    thread_local! {
        static CPU_TIME: Cell<u64> = const { Cell::new(0) };
    }

    /// Runtimes whose clocks only the test advances.
    struct Rig {
        home: Runtime,
        threads: &'static Threads,
        now: Arc<AtomicU64>,
    }

    type Step = Box<dyn FnOnce() + Send>;

    /// A task that takes a step each time that its first waker is woken.
    struct Stepper {
        steps: std::sync::mpsc::Sender<Step>,
        places: UnboundedReceiver<Place>,
        first_waker: Waker,
        task: JoinHandle<()>,
    }

    fn current_place() -> Place {
        if std::thread::current().name() == Some("bbq-home") { Home } else { Pool }
    }

    impl Rig {
        fn new() -> Self {
            let now = Arc::<AtomicU64>::default();
            let clock = Arc::clone(&now);
            let builder = || {
                let mut builder = Builder::new_multi_thread();
                builder.worker_threads(1);
                builder
            };
            let cpu_time = || Duration::from_micros(CPU_TIME.get());
            let (home, threads) =
                Threads::start(builder, Box::new(move || clock.load(Relaxed)), cpu_time).unwrap();
            Self { home, threads: Box::leak(Box::new(threads)), now }
        }

        fn stepper(&self, runtime: &Handle) -> Stepper {
            let (steps, next_steps) = std::sync::mpsc::channel::<Step>();
            let (report, places) = unbounded_channel();
            let (send_waker, wakers) = std::sync::mpsc::channel();
            let task = poll_fn(move |cx| {
                _ = send_waker.send(cx.waker().clone());
                if let Ok(step) = next_steps.try_recv() {
                    step();
                    report.send(current_place()).unwrap();
                }
                Poll::Pending
            });
            let task = runtime.spawn(self.threads.run(Box::pin(task)));
            let first_waker = wakers.recv().unwrap();
            self.settle();
            Stepper { steps, places, first_waker, task }
        }

        /// Waits for the polls that are under way.
        fn settle(&self) {
            for runtime in [self.home.handle(), self.threads.pool.handle()] {
                self.home.block_on(runtime.spawn(async {})).unwrap();
            }
        }

        /// Takes a step of `elapsed` that uses `cpu_time`, and returns where.
        fn step(&self, stepper: &mut Stepper, elapsed: u64, cpu_time: u64) -> Place {
            let now = Arc::clone(&self.now);
            stepper.begin(move || {
                now.fetch_add(elapsed, Relaxed);
                CPU_TIME.set(CPU_TIME.get() + cpu_time);
            });
            let place = stepper.places.blocking_recv().unwrap();
            self.settle();
            place
        }
    }

    impl Stepper {
        fn begin(&self, step: impl FnOnce() + Send + 'static) {
            self.steps.send(Box::new(step)).unwrap();
            self.first_waker.wake_by_ref();
        }
    }

    #[test]
    fn tasks_are_in_the_pool_while_they_need_a_whole_core() {
        for starts_in_pool in [false, true] {
            let rig = Rig::new();
            let runtime = if starts_in_pool { rig.threads.pool.handle() } else { rig.home.handle() };
            let [mut busy, mut other] = [runtime; 2].map(|runtime| rig.stepper(runtime));
            // The windows, the percentage of a core in them, and the place of the tasks afterwards.
            for (windows, percent, place) in [(4, 85, Home), (8, 95, Pool), (2, 80, Pool), (4, 80, Home)] {
                for _ in 0..windows * WINDOW / 5_000 {
                    rig.step(&mut busy, 5_000, 50 * percent);
                }
                assert_eq!(
                    [&mut busy, &mut other].map(|task| rig.step(task, 0, 0)),
                    [place; 2],
                    "{percent} %"
                );
            }
        }
    }

    #[test]
    fn a_long_poll_moves_only_its_own_task() {
        let rig = Rig::new();
        let [mut slow, mut other] = [(); 2].map(|()| rig.stepper(rig.home.handle()));
        let places = [LONG_POLL - 1, LONG_POLL, 0].map(|elapsed| rig.step(&mut slow, elapsed, 0));
        assert_eq!((places, rig.step(&mut other, 0, 0)), ([Home, Home, Pool], Home));
        rig.now.fetch_add(LONG_STEP_TIME, Relaxed);
        assert_eq!(rig.step(&mut slow, 0, 0), Home);
    }

    #[test]
    fn an_expected_long_step_holds_up_no_other_task() {
        let rig = Rig::new();
        let [mut slow, mut other] = [(); 2].map(|()| rig.stepper(rig.home.handle()));
        slow.begin(expect_long_step);
        slow.places.blocking_recv().unwrap();
        let (started, has_started) = std::sync::mpsc::channel();
        let (finish, may_finish) = std::sync::mpsc::channel();
        slow.begin(move || {
            started.send(current_place()).unwrap();
            _ = may_finish.recv();
        });
        assert_eq!(has_started.recv(), Ok(Pool));
        other.begin(move || finish.send(()).unwrap());
        assert_eq!([&mut other, &mut slow].map(|task| task.places.blocking_recv()), [Some(Home), Some(Pool)]);
    }

    #[test]
    fn a_task_in_the_pool_returns_panics_and_is_cancelled_like_any_other() {
        let rig = Rig::new();
        rig.threads.load.spread_until.store(u64::MAX, Relaxed);
        let returns = rig.home.spawn(rig.threads.run(Box::pin(async { current_place() })));
        assert_eq!(rig.home.block_on(returns).unwrap(), Pool);

        let [panics, mut cancelled] = [(); 2].map(|()| rig.stepper(rig.home.handle()));
        panics.begin(|| resume_unwind(Box::new(7)));
        assert_eq!(rig.home.block_on(panics.task).unwrap_err().into_panic().downcast_ref(), Some(&7));
        cancelled.task.abort();
        assert_eq!(cancelled.places.blocking_recv(), None);
    }
}
