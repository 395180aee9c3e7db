//! A worker process whose handlers do what the test tells them: the runner's `--scenario scripted`.

use std::path::Path;

use bbq_harness::process::Process;

use crate::clients::Language;

/// A line that the worker printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Start { sequence: u64, attempt: u32 },
    Cancelled { sequence: u64 },
}

/// Dropping it kills the process.
pub struct Worker {
    pub process: Process,
    /// How many lines of its output have been returned as events.
    lines_read: usize,
}

impl Worker {
    pub fn spawn(
        language: &Language,
        transport: &str,
        profile: &Path,
        queue: &str,
        concurrency: u32,
    ) -> Self {
        let mut command = language.scripted(transport, queue, concurrency);
        command.env("BBQ_PROFILE", profile);
        Self { process: Process::spawn(command), lines_read: 0 }
    }

    /// Waits for the next event. Cancel safe.
    pub async fn next(&mut self) -> Event {
        let line = self.process.stdout.lines(self.lines_read + 1).await.pop().unwrap();
        self.lines_read += 1;
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["start", sequence, attempt] => {
                Event::Start { sequence: sequence.parse().unwrap(), attempt: attempt.parse().unwrap() }
            }
            ["cancelled", sequence] => Event::Cancelled { sequence: sequence.parse().unwrap() },
            _ => panic!("unexpected line from the worker: {line}"),
        }
    }

    /// Asserts that the next event is the start of this attempt.
    pub async fn starts(&mut self, sequence: u64, attempt: u32) {
        assert_eq!(self.next().await, Event::Start { sequence, attempt });
    }

    /// Ends the handler of a message, for example with `ok` or `fail TEXT`.
    pub async fn tell(&mut self, sequence: u64, instruction: &str) {
        self.process.write(format!("{sequence} {instruction}\n").as_bytes()).await;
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

    /// Asserts that the worker has printed no further event.
    pub fn assert_quiet(&self) {
        assert_eq!(self.process.stdout.text().lines().count(), self.lines_read, "a further event");
    }
}
