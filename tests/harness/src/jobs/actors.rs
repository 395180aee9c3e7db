//! The clients of the queue of jobs: producers that publish, replace and cancel, workers, and a reader.
//!
//! Invariant: an id has one producer, which gives it up after any call that may still take effect. The order of
//! an id's versions is therefore known.

use std::sync::Arc;
use std::time::Duration;

use bbq_client::proto::{IfExists, JobState, QueueSettings, RetryBackoff};
use bbq_client::{Client, Delivery, Error, Message, Profile, RESULT_BYTES_MAX};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::sleep;

use super::JobWorkload;
use super::history::{Answer, Attempt, Digest, LEASE, NEVER, Read, Request, Span, Status, Write};
use crate::TIMEOUT;
use crate::workload::depth;

const QUEUE: &str = "jobs";
const WRITES_PER_ID_MAX: usize = 6;
/// Longer than all jumps of the clock in a run.
const RETENTION: Duration = Duration::from_secs(300 * 86_400);
/// Short, because the checker knows only that a lease began after the start of its call.
const RECEIVE_WAIT: Duration = Duration::from_millis(100);
/// A slower cancel may have been retried, and a new leader could apply its first attempt to a later version.
const RETRY_THRESHOLD: Duration = Duration::from_millis(250);

pub(super) struct JobActor {
    workload: Arc<JobWorkload>,
    client: Client,
    rng: SmallRng,
}

impl JobActor {
    pub(super) fn connect(workload: &Arc<JobWorkload>, profile: &Profile, seed: u64) -> Self {
        let client = Client::connect_lazily(profile).expect("a valid profile").with_deadline(TIMEOUT);
        Self { workload: Arc::clone(workload), client, rng: SmallRng::seed_from_u64(seed) }
    }

    /// Another actor on the same connection.
    pub(super) fn fork(&mut self) -> Self {
        let rng = SmallRng::seed_from_u64(self.rng.random());
        Self { workload: Arc::clone(&self.workload), client: self.client.clone(), rng }
    }

    /// Retries until the queue exists.
    pub(super) async fn create_queue(&mut self) {
        let no_backoff =
            RetryBackoff { initial: Some(prost_types::Duration::default()), ..Default::default() };
        let settings = QueueSettings {
            max_attempts: Some(0),
            retry_backoff: Some(no_backoff),
            outcome_retention: RETENTION.try_into().ok(),
            ..Default::default()
        };
        loop {
            let created = self.client.create_queue(QUEUE, settings.clone()).await;
            if matches!(created, Ok(_) | Err(Error::AlreadyExists(_))) {
                return;
            }
            self.pause(200).await;
        }
    }

    pub(super) async fn is_drained(&self) -> bool {
        self.client.get_queue(QUEUE).await.is_ok_and(|queue| queue.stats.as_ref().map(depth) == Some(0))
    }

    pub(super) async fn produce(mut self) {
        self.create_queue().await;
        loop {
            let Some(job) = self.workload.add_job() else { return std::future::pending().await };
            if self.edit(job).await.is_err() {
                self.pause(500).await;
            }
        }
    }

    /// Makes all the publishes and cancels of one id.
    async fn edit(&mut self, job: usize) -> Result<(), Error> {
        let writes = self.rng.random_range(1..=WRITES_PER_ID_MAX);
        for version in 0..writes {
            let request = match self.rng.random_range(0..4_u32) {
                0 if version > 0 => Request::Cancel,
                0 | 1 => Request::Publish(IfExists::Keep),
                _ => Request::Publish(IfExists::Replace),
            };
            let started = self.workload.now();
            let unanswered = Write { span: Span { started, ended: NEVER }, request, answer: None };
            self.workload.record(job, |it| it.writes.push(unanswered));
            let answer = match request {
                Request::Publish(if_exists) => self.publish(job, version, if_exists).await?,
                Request::Cancel => self.cancel(job).await?,
            };
            let span = self.span_since(started);
            self.workload
                .record(job, |it| it.writes[version] = Write { span, request, answer: Some(answer) });
            if request == Request::Cancel && span.ended > started + RETRY_THRESHOLD {
                break;
            }
            // Otherwise the next write follows at once, and often finds the job running.
            if self.rng.random_bool(0.6) {
                self.pause(150).await;
                self.read(job).await?;
            }
        }
        Ok(())
    }

    async fn publish(&mut self, job: usize, version: usize, if_exists: IfExists) -> Result<Answer, Error> {
        let mut message = Message::new(version.to_string()).id(job.to_string());
        if if_exists == IfExists::Replace {
            message = message.replace();
        }
        if self.rng.random_ratio(1, 4) {
            message = message.delay(Duration::from_millis(self.rng.random_range(1..500)));
        }
        let published = self.client.publish_all(QUEUE, vec![message]).await?.remove(0);
        let sequence = published.sequence;
        Ok(if published.duplicate { Answer::Duplicate(sequence) } else { Answer::Stored(sequence) })
    }

    /// The response has a status, so a cancel also counts as a read.
    async fn cancel(&self, job: usize) -> Result<Answer, Error> {
        let started = self.workload.now();
        let response = self.client.cancel_message(QUEUE, &job.to_string()).await;
        match &response {
            // Only `GetMessage` has to return a result.
            Ok(it) if it.status.state() != JobState::Succeeded => {
                self.record_read(job, started, Some(Status::of(&it.status)));
            }
            Err(error) if error.is_message_not_found() => self.record_read(job, started, None),
            _ => {}
        }
        Ok(Answer::Cancel(response?.result))
    }

    pub(super) async fn work(mut self) {
        loop {
            let started = self.workload.now();
            let Ok(deliveries) = self.client.receive(QUEUE, 1, RECEIVE_WAIT, Some(LEASE)).await else {
                self.pause(200).await;
                continue;
            };
            let received = self.span_since(started);
            for delivery in deliveries {
                self.handle(delivery, received).await;
            }
        }
    }

    async fn handle(&mut self, delivery: Delivery, received: Span) {
        let job: usize = delivery.id().expect("every job has an id").parse().unwrap();
        let version: usize = String::from_utf8_lossy(delivery.body()).parse().unwrap();
        let number = delivery.receipt().parse::<bbq_types::Receipt>().unwrap().attempt.0;
        let sequence = delivery.sequence();
        let index = self.workload.record(job, |it| {
            it.attempts.push(Attempt { received, version, sequence, number, settled: None, result: None });
            it.attempts.len() - 1
        });
        if self.rng.random_ratio(1, 30) {
            // The lease expires.
            return;
        }
        self.pause(120).await;

        let result = self.rng.random_ratio(5, 6).then(|| result_of(job, version, number));
        let started = self.workload.now();
        self.workload.record(job, |it| {
            it.attempts[index].settled = Some(Span { started, ended: NEVER });
            it.attempts[index].result = result.as_deref().map(Digest::of);
        });
        let settlement = if let Some(result) = result {
            delivery.set_result(result);
            delivery.ack()
        } else {
            delivery.nack()
        };
        if settlement.await.is_ok() {
            let span = self.span_since(started);
            self.workload.record(job, |it| it.attempts[index].settled = Some(span));
        }
    }

    /// Reads recent ids, which the latest fault may have hit, and ids of any age.
    pub(super) async fn reread(mut self) {
        loop {
            self.pause(30).await;
            let count = self.workload.job_count();
            if count > 0 {
                let oldest = if self.rng.random_bool(0.5) { count.saturating_sub(20) } else { 0 };
                let job = self.rng.random_range(oldest..count);
                _ = self.read(job).await;
            }
        }
    }

    pub(super) async fn read(&self, job: usize) -> Result<(), Error> {
        let started = self.workload.now();
        let status = match self.client.get_message(QUEUE, &job.to_string()).await {
            Err(error) if error.is_message_not_found() => None,
            response => Some(Status::of(&response?)),
        };
        self.record_read(job, started, status);
        Ok(())
    }

    fn record_read(&self, job: usize, started: Duration, status: Option<Status>) {
        let span = self.span_since(started);
        self.workload.record(job, |it| it.reads.push(Read { span, status }));
    }

    fn span_since(&self, started: Duration) -> Span {
        Span { started, ended: self.workload.now() }
    }

    async fn pause(&mut self, max_ms: u64) {
        sleep(Duration::from_millis(self.rng.random_range(0..=max_ms))).await;
    }
}

/// Incompressible, and from 4 bytes to exactly the limit. The average is about 3 KiB.
fn result_of(job: usize, version: usize, attempt: u32) -> Vec<u8> {
    let message = (job * WRITES_PER_ID_MAX + version) as u64;
    let mut rng = SmallRng::seed_from_u64((message << 32) | u64::from(attempt));
    let at_least = 4_usize << rng.random_range(0..=12_u32);
    let mut result = vec![0_u8; rng.random_range(at_least..2 * at_least).min(RESULT_BYTES_MAX)];
    rng.fill(&mut result[..]);
    result
}
