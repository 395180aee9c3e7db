//! Scenarios about a worker's slots: a handler owns its slot until it returns, a worker takes only what it
//! can start, and several queues share the slots.

use bbq_harness::within;
use rustix::process::Signal;

use super::run::{JOBS, Queue, Run};
use super::worker::{Event, Worker};

/// The second queue of a worker.
const MAILS: &str = "mails";
const BOTH: &str = "jobs,mails";
/// The first sequence in [`MAILS`]. Those in [`JOBS`] stay below it.
const FIRST_MAIL: u64 = 101;

pub async fn a_cancelled_handler_keeps_its_slot(run: &mut Run) {
    run.create(&["--lease-duration", "10m", "--max-attempts", "1"]).await;
    run.jobs.publish(2).await;
    let mut worker = run.worker(2);
    worker.starts_any(2).await;
    worker.make_stubborn(1).await;
    run.jobs.delete_message(1).await;
    assert_eq!(worker.next().await, Event::Cancelled { sequence: 1 });

    // Only the slot of job 2 comes free.
    run.jobs.publish(3).await;
    worker.stays_quiet().await;
    worker.tell(2, "ok").await;
    let next = worker.starts_any(1).await[0];
    worker.stays_quiet().await;

    worker.tell(1, "ok").await;
    worker.starts_any(1).await;
    worker.tell(next, "ok").await;
    worker.starts_any(1).await;
    run.conclude(&mut worker).await;
}

/// Every job hangs, and ignores the end of its processing timeout.
pub async fn a_worker_without_a_free_slot_fails(run: &mut Run) {
    run.create(&["--lease-duration", "10m", "--processing-timeout", "4s"]).await;
    // Sequences of three digits are less likely to appear in the error by chance.
    skip_sequences(&run.jobs).await;
    let mut worker = run.worker_with_grace(2, 1000);
    run.jobs.until_consumers(1).await;
    run.jobs.publish(40).await;
    let stuck = worker.starts_any(2).await;
    for &sequence in &stuck {
        worker.make_stubborn(sequence).await;
    }
    for _ in &stuck {
        assert!(matches!(worker.next().await, Event::Cancelled { .. }));
    }
    assert_eq!(worker.exit().await.code(), Some(1));
    let error = worker.process.stderr.text();
    assert!(stuck.iter().all(|sequence| error.contains(&sequence.to_string())), "it must name {stuck:?}");
    run.jobs.until_waiting(40).await;
    let is_charged = |message: &&bbq_client::proto::PeekedMessage| message.attempt > 0;
    let waiting = run.jobs.peek().await;
    let charged: Vec<_> = waiting.iter().filter(is_charged).map(|message| message.sequence).collect();
    assert_eq!(charged, stuck, "only the jobs that started have used an attempt");
}

/// A message that is deleted and not started is lost.
pub async fn an_at_most_once_worker_takes_only_what_it_starts(run: &mut Run) {
    const MESSAGES: usize = 500;
    const SLOTS: u32 = 4;
    run.create(&["--delivery", "at-most-once"]).await;
    run.jobs.publish(MESSAGES).await;
    let mut worker = run.worker(SLOTS);
    worker.starts_any(SLOTS as usize).await;
    worker.stays_quiet().await;
    let stats = run.jobs.stats().await.unwrap();
    assert_eq!(stats.ready + stats.leased, (MESSAGES - SLOTS as usize) as u64);

    // The signal comes in full flow, with deliveries on their way.
    worker.work_through(30).await;
    worker.shut_down().await;
    worker.assert_no_job_started_twice();
    run.jobs.until_consumers(0).await;
    let left = (MESSAGES - worker.started.len()) as u64;
    assert_eq!(run.jobs.stats().await.unwrap().ready, left, "jobs were deleted and never started");
}

/// Quick jobs earn the worker a prefetch, and then its jobs turn slow. On a slow machine it earns less, which
/// makes the test weaker.
pub async fn prefetched_jobs_go_to_an_idle_consumer(run: &mut Run) {
    const MESSAGES: usize = 600;
    const SLOTS: usize = 8;
    run.create(&["--lease-duration", "10m", "--max-attempts", "1"]).await;
    run.jobs.publish(MESSAGES).await;
    let mut worker = run.worker(SLOTS.try_into().unwrap());
    worker.work_through(300).await;
    worker.starts_any(SLOTS - 1).await;

    let mut idle = run.jobs.admin.subscribe(JOBS).start().await.unwrap();
    let mut acks = Vec::new();
    for _ in worker.started.len()..MESSAGES {
        let job = within("a job that has not started", idle.next()).await.unwrap().unwrap();
        assert!(job.attempt() == 1 && !worker.started.contains(&job.sequence()), "job {}", job.sequence());
        acks.push(job.ack());
    }
    for ack in acks {
        ack.await.unwrap();
    }
    run.conclude(&mut worker).await;
}

/// Makes [`FIRST_MAIL`] the queue's next sequence.
async fn skip_sequences(queue: &Queue) {
    queue.publish((FIRST_MAIL - 1).try_into().unwrap()).await;
    queue.admin.purge_queue(queue.name).await.unwrap();
}

/// Creates [`JOBS`], and returns [`MAILS`].
async fn create_both(run: &Run) -> Queue {
    let flags = ["--lease-duration", "10m", "--max-attempts", "1"];
    run.create(&flags).await;
    let mails = run.create_queue(MAILS, &flags).await;
    skip_sequences(&mails).await;
    mails
}

pub async fn queues_share_the_slots_and_none_starves(run: &mut Run) {
    let mails = create_both(run).await;
    run.jobs.publish(60).await;
    let mut worker = run.worker_of(BOTH, 2);
    let mut running = worker.starts_any(2).await;
    mails.publish(60).await;
    mails.until_stats("a mail to wait at the worker", |stats| stats.leased > 0).await;
    worker.stays_quiet().await;

    // One slot comes free at a time, while both queues have a backlog.
    for _ in 0..40 {
        worker.tell(running.remove(0), "ok").await;
        running.extend(worker.starts_any(1).await);
    }
    let started_mails = worker.started[2..].iter().filter(|&&sequence| sequence >= FIRST_MAIL).count();
    assert!((1..40).contains(&started_mails), "one queue starves: {:?}", worker.started);

    worker.work_through(120 - worker.started.len()).await;
    run.conclude(&mut worker).await;
    mails.until_empty().await;
    worker.assert_no_job_started_twice();
}

pub async fn a_waiting_job_goes_to_an_idle_worker(run: &mut Run) {
    let mails = create_both(run).await;
    run.jobs.publish(1).await;
    let mut busy = run.worker_of(BOTH, 1);
    busy.starts(1, 1).await;
    mails.publish(1).await;
    mails.until_stats("the mail to wait at the busy worker", |stats| stats.leased == 1).await;

    let mut idle = run.worker_of(MAILS, 1);
    idle.starts(FIRST_MAIL, 1).await;
    // A mail that comes later must not get stuck at the busy worker either.
    mails.publish(1).await;
    idle.finish_all().await;
    idle.starts(FIRST_MAIL + 1, 1).await;
    idle.finish_all().await;
    mails.until_empty().await;
    run.conclude(&mut busy).await;
}

/// The mail waits at the worker behind a job that outlasts the grace period.
pub async fn an_at_most_once_job_that_waits_for_another_queue_survives_a_stop(run: &mut Run) {
    run.create(&[]).await;
    let mails = run.create_queue(MAILS, &["--delivery", "at-most-once"]).await;
    run.jobs.publish(1).await;
    let mut command = run.command(BOTH, 1);
    command.env("BBQ_SCRIPTED_GRACE_MS", "100");
    let mut worker = Worker::spawn(command, 1);
    worker.starts(1, 1).await;
    mails.publish(1).await;
    mails.until_stats("the mail to leave for the worker", |stats| stats.ready == 0).await;

    worker.process.signal(Signal::TERM);
    assert_eq!(worker.process.wait().await.code(), Some(0));
    mails.until_stats("the mail to return", |stats| stats.ready == 1).await;
}

pub async fn a_deleted_queue_ends_the_whole_worker(run: &mut Run) {
    let mails = create_both(run).await;
    run.jobs.publish(1).await;
    let mut worker = run.worker_of(BOTH, 2);
    worker.starts(1, 1).await;
    mails.until_consumers(1).await;
    mails.admin.delete_queue(MAILS).await.unwrap();
    worker.stays_quiet().await;

    run.conclude(&mut worker).await;
    assert_eq!(worker.exit().await.code(), Some(1));
    assert!(worker.process.stderr.text().contains(MAILS), "the error must name the queue");
}
