//! A worker process whose handlers do what the test tells them: the runner's `--scenario scripted`.
//!
//! Whatever the scenario, it fails if the worker runs more handlers than it has slots.

use std::process::ExitStatus;
use std::time::Duration;

use bbq_harness::process::Process;
use rustix::process::Signal;
use tokio::process::Command;

/// How long a scenario watches for something that must not happen. On a slow machine that makes the test
/// weaker, but cannot fail it.
const WATCH: Duration = Duration::from_millis(500);

/// A line that the worker printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Start { sequence: u64, attempt: u32 },
    Cancelled { sequence: u64 },
    Stubborn { sequence: u64 },
}

struct Handler {
    sequence: u64,
    is_stubborn: bool,
}

/// Dropping it kills the process.
pub struct Worker {
    pub process: Process,
    /// The sequence of each start that has been returned as an event.
    pub started: Vec<u64>,
    slots: u32,
    /// The handlers that have started and have not been told to end, oldest first.
    running: Vec<Handler>,
    events_read: usize,
}

/// The events in a worker's output. The results of publishes are not among them.
fn events(output: &str) -> impl Iterator<Item = Event> {
    let lines = output.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
    lines.filter_map(|line| match line.split(' ').collect::<Vec<_>>()[..] {
        ["start", sequence, attempt] => {
            Some(Event::Start { sequence: sequence.parse().unwrap(), attempt: attempt.parse().unwrap() })
        }
        ["cancelled", sequence] => Some(Event::Cancelled { sequence: sequence.parse().unwrap() }),
        ["stubborn", sequence] => Some(Event::Stubborn { sequence: sequence.parse().unwrap() }),
        ["published", _] => None,
        _ => panic!("unexpected line from the worker: {line}"),
    })
}

impl Worker {
    pub fn spawn(command: Command, slots: u32) -> Self {
        let process = Process::spawn(command);
        Self { process, started: Vec::new(), slots, running: Vec::new(), events_read: 0 }
    }

    /// Waits for the next event. Panics if the worker exits. Cancel safe.
    pub async fn next(&mut self) -> Event {
        self.next_or_end().await.expect("the worker has exited")
    }

    /// Waits for the next event, or for the end of the worker's output. Cancel safe.
    async fn next_or_end(&mut self) -> Option<Event> {
        let unread = |output: &str| events(output).nth(self.events_read);
        let output = self.process.stdout.until_or_end("event", |output| unread(output).is_some()).await;
        let event = unread(&output)?;
        self.events_read += 1;
        match event {
            Event::Start { sequence, .. } => {
                self.started.push(sequence);
                self.running.push(Handler { sequence, is_stubborn: false });
                assert!(self.running.len() <= self.slots as usize, "more handlers than slots at {event:?}");
            }
            Event::Cancelled { sequence } => {
                self.running.retain(|handler| handler.sequence != sequence || handler.is_stubborn);
            }
            Event::Stubborn { sequence } => {
                if let Some(index) = self.oldest_handler(sequence) {
                    self.running[index].is_stubborn = true;
                }
            }
        }
        Some(event)
    }

    fn oldest_handler(&self, sequence: u64) -> Option<usize> {
        self.running.iter().position(|handler| handler.sequence == sequence)
    }

    /// Asserts that the next event is the start of this attempt.
    pub async fn starts(&mut self, sequence: u64, attempt: u32) {
        assert_eq!(self.next().await, Event::Start { sequence, attempt });
    }

    /// Asserts that the next events are `count` starts of first attempts, and returns their sequences in
    /// ascending order.
    pub async fn starts_any(&mut self, count: usize) -> Vec<u64> {
        let mut sequences = Vec::new();
        for _ in 0..count {
            match self.next().await {
                Event::Start { sequence, attempt: 1 } => sequences.push(sequence),
                event => panic!("{event:?} instead of a first attempt"),
            }
        }
        sequences.sort_unstable();
        sequences
    }

    /// Ends the handler of a message, for example with `ok` or `fail TEXT`.
    pub async fn tell(&mut self, sequence: u64, instruction: &str) {
        if let Some(index) = self.oldest_handler(sequence) {
            self.running.remove(index);
        }
        self.process.try_write(format!("{sequence} {instruction}\n").as_bytes()).await;
    }

    /// Ends every running handler with `ok`.
    pub async fn finish_all(&mut self) {
        while let Some(handler) = self.running.first() {
            self.tell(handler.sequence, "ok").await;
        }
    }

    /// Finishes jobs as they come, until `count` more have started. The last one keeps running.
    pub async fn work_through(&mut self, count: usize) {
        for _ in 0..count {
            self.finish_all().await;
            self.starts_any(1).await;
        }
    }

    /// Makes the handler of a message ignore its cancellation.
    pub async fn make_stubborn(&mut self, sequence: u64) {
        self.process.write(format!("{sequence} stubborn\n").as_bytes()).await;
        assert_eq!(self.next().await, Event::Stubborn { sequence });
    }

    /// Answers every start with `instruction(sequence, attempt)`, until `done` completes.
    pub async fn work_until(
        &mut self,
        done: impl Future<Output = ()>,
        instruction: impl Fn(u64, u32) -> &'static str,
    ) {
        let mut done = std::pin::pin!(done);
        loop {
            tokio::select! {
                () = &mut done => return,
                event = self.next() => if let Event::Start { sequence, attempt } = event {
                    self.tell(sequence, instruction(sequence, attempt)).await;
                },
            }
        }
    }

    /// Sends SIGTERM, and finishes every job until the worker exits. Asserts that none is cancelled.
    pub async fn shut_down(&mut self) {
        self.process.signal(Signal::TERM);
        self.finish_all().await;
        while let Some(event) = self.next_or_end().await {
            assert!(matches!(event, Event::Start { .. }), "{event:?}");
            self.finish_all().await;
        }
        assert_eq!(self.exit().await.code(), Some(0));
    }

    /// Waits for the exit, and asserts that no further event came before it.
    pub async fn exit(&mut self) -> ExitStatus {
        let status = self.process.wait().await;
        self.assert_quiet();
        status
    }

    /// Starts a publish to `QUEUE-out`.
    pub async fn begin_publish(&mut self, id: usize) {
        self.process.write(format!("publish {id} 1\n").as_bytes()).await;
    }

    /// Waits until `count` publishes are confirmed. Panics if one has failed.
    pub async fn until_published(&self, count: usize) {
        let is_decided = |text: &str| text.matches("published ").count() >= count || text.contains("failed ");
        let output = self.process.stdout.until("confirmation of each publish", is_decided).await;
        assert!(!output.contains("failed "), "a publish failed");
    }

    /// Asserts that the worker has printed no further event.
    pub fn assert_quiet(&self) {
        assert_eq!(events(&self.process.stdout.text()).nth(self.events_read), None, "a further event");
    }

    /// Asserts that the worker neither prints an event nor exits for a moment.
    pub async fn stays_quiet(&mut self) {
        tokio::time::sleep(WATCH).await;
        self.assert_quiet();
        assert_eq!(self.process.try_wait(), None, "the worker has exited");
    }

    pub fn assert_no_job_started_twice(&self) {
        let mut sequences = self.started.clone();
        sequences.sort_unstable();
        assert_eq!(sequences.windows(2).find(|pair| pair[0] == pair[1]), None, "a job started twice");
    }
}
