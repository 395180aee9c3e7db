//! Scenarios about a worker's slots: a handler owns its slot until it returns, a worker takes only what it
//! can start, and each queue has its own slots.

use bbq_harness::within;

use super::run::{JOBS, Queue, Run};
use super::worker::Event;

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
    let is_charged = |message: &&bbq_client::proto::PeekedMessage| message.attempts > 0;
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

pub async fn an_ordered_at_most_once_job_waits_for_the_one_before_it(run: &mut Run) {
    run.create(&["--delivery", "at-most-once", "--ordering", "fifo"]).await;
    run.jobs.publish(4).await;
    let mut worker = run.worker(4);
    for (sequence, instruction) in [(1, "ok"), (2, "fail no"), (3, "permanent")] {
        worker.starts(sequence, 1).await;
        assert_eq!(run.jobs.stats().await.unwrap().ready, 4 - sequence, "a later job has left the queue");
        worker.tell(sequence, instruction).await;
    }
    worker.starts(4, 1).await;
    run.conclude(&mut worker).await;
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

pub async fn each_queue_fills_its_own_slots_and_no_more(run: &mut Run) {
    let mails = create_both(run).await;
    run.jobs.publish(5).await;
    let mut worker = run.worker_of(BOTH, 2);
    assert_eq!(worker.starts_any(2).await, [1, 2]);
    mails.publish(5).await;
    assert_eq!(worker.starts_any(2).await, [FIRST_MAIL, FIRST_MAIL + 1]);
    worker.stays_quiet().await;
    for queue in [&run.jobs, &mails] {
        queue.until_stats("a lease for each slot", |stats| (stats.leased, stats.ready) == (2, 3)).await;
    }

    // A slot that comes free serves only its own queue.
    for first in [FIRST_MAIL, 1] {
        worker.tell(first, "ok").await;
        worker.starts(first + 2, 1).await;
    }

    worker.work_through(4).await;
    run.conclude(&mut worker).await;
    mails.until_empty().await;
    worker.assert_no_job_started_twice();
}

/// Each job is alone in its queue, but not in the worker.
pub async fn a_crash_with_a_job_of_each_queue_blames_neither(run: &mut Run) {
    let mails = create_both(run).await;
    run.jobs.publish(1).await;
    mails.publish(1).await;
    let mut worker = run.worker_of(BOTH, 1);
    assert_eq!(worker.starts_any(2).await, [1, FIRST_MAIL]);
    worker.process.kill().await;

    for queue in [&run.jobs, &mails] {
        queue.until_stats("the lease to end", |stats| stats.leased == 0).await;
        assert_eq!(queue.dead_letters().await, [0; 0]);
    }
    let mut worker = run.worker_of(BOTH, 1);
    worker.work_through(2).await;
    run.conclude(&mut worker).await;
    mails.until_empty().await;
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
