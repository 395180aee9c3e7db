//! The tree `queues`, and the row `state` of the tree `meta`.
//!
//! ```text
//! format   queue
//! 1, 3     | 2 | name | settings | created at | next sequence | first remembered ID | high-water mark | tagged |
//! 6        | 3 | the same up to the high-water mark | origin | dead-letter log | tagged |
//! 13       the fields that `read_13` lists
//! ```

use std::collections::VecDeque;

use bbq_types::{
    Circuit, ClockOffset, DelayedRun, EngineRecord, Epoch, OpenCircuit, Priority, QueueId, QueueRecord,
    Sequence, SequenceSet, SubQueues, Timestamp,
};

use crate::error::{Result, malformed};
use crate::format::EarlyFormat;
use crate::input::Input;
use crate::settings;

/// A queue with what formats 1 to 6 know about its deduplication IDs.
pub(crate) struct Queue {
    pub(crate) record: QueueRecord,
    /// The IDs of earlier messages have expired.
    pub(crate) remembered_from: Sequence,
    /// Each of these messages has its ID only while it exists.
    pub(crate) forgotten: SequenceSet,
}

/// The engine's record. Its pages and its epoch are those of the backup.
pub(crate) fn read_engine(format: EarlyFormat, value: &[u8]) -> Result<EngineRecord> {
    let mut input = Input(value);
    let mut engine = EngineRecord::default();
    if format == EarlyFormat::V13 {
        let _applied: (u64, u64) = input.take()?;
        (engine.next_queue, engine.next_page, engine.epoch, engine.now, engine.clock_offset) =
            input.take()?;
    } else {
        input.version(1)?;
        let _applied = (input.u64()?, input.u64()?);
        (engine.next_queue, engine.epoch) = (QueueId(input.u32()?), Epoch(input.u32()?));
        engine.now = Timestamp(input.u64()?);
        // The engine of format 1 ran on the wall clock.
        if format > EarlyFormat::V1 {
            engine.clock_offset = ClockOffset(input.u64()?.cast_signed());
        }
    }
    Ok(engine)
}

pub(crate) fn read_queue(format: EarlyFormat, key: &[u8], value: &[u8]) -> Result<Queue> {
    let mut input = Input(value);
    match format {
        EarlyFormat::V1 | EarlyFormat::V3 => input.version(2)?,
        EarlyFormat::V6 => input.version(3)?,
        EarlyFormat::V13 => {}
    }
    let id = QueueId(Input(key).u32()?);
    let name = settings::queue_name(input.take()?)?;
    let settings = settings::read(format, &mut input)?;
    let record = QueueRecord::new(id, name, settings, input.take()?);
    let mut queue = Queue { record, remembered_from: Sequence(0), forgotten: SequenceSet::default() };
    let record = &mut queue.record;
    if format == EarlyFormat::V13 {
        read_13(&mut input, record)?;
        return input.finish().map(|()| queue);
    }
    (record.next_sequence, queue.remembered_from) = input.take()?;
    record.sub_queues = SubQueues::new(input.take()?);
    if format == EarlyFormat::V6 {
        (record.origin, record.dead_letter_log) = input.take()?;
    }
    while !input.is_empty() {
        read_tagged(&mut input, &mut queue)?;
    }
    Ok(queue)
}

fn read_13(input: &mut Input<'_>, record: &mut QueueRecord) -> Result<()> {
    (record.sub_queues, record.next_sequence, record.ids_end, record.message_ttl_end) = input.take()?;
    (record.dead_letter_log, record.origin) = input.take()?;
    record.outcomes_from = input.take::<Timestamp>()?.into();
    record.delayed_runs = read_delayed_runs(input)?;
    record.quota_namespace = input.take::<Option<&str>>()?.map(Into::into);
    record.arrival_time = input.take()?;
    let circuit = &mut record.circuit;
    (circuit.failures, circuit.failing_since, circuit.succeeded_at) = input.take()?;
    (circuit.has_retry_succeeded, circuit.closed_at, circuit.open) = input.take()?;
    record.heavy_keys = input.take()?;
    Ok(())
}

fn read_tagged(input: &mut Input<'_>, Queue { record, forgotten, .. }: &mut Queue) -> Result<()> {
    /// The bytes of each publisher in runs of messages. No quota counts them today.
    type Ledger<'a> = [Vec<(u64, Vec<(&'a str, u64)>)>; 2];
    match input.take::<u8>()? {
        240 => _ = input.take::<Ledger<'_>>()?,
        241 => record.quota_namespace = Some(input.take::<&str>()?.into()),
        242 => record.arrival_time = input.take()?,
        243 => record.circuit = read_circuit_6(input)?,
        253 => record.delayed_runs = read_delayed_runs(input)?,
        254 => *forgotten = input.take()?,
        255 => record.message_ttl_end = input.take()?,
        tag => {
            let priority =
                Priority::new(tag.into()).ok_or_else(|| malformed("a queue has an unknown field"))?;
            *record.sub_queues.get_mut(priority) = input.take()?;
        }
    }
    Ok(())
}

fn read_circuit_6(input: &mut Input<'_>) -> Result<Circuit> {
    let (failures, first_failure_at, _successes, closed_at): (u32, Timestamp, u32, Timestamp) =
        input.take()?;
    let open =
        input.take::<Option<(Timestamp, Sequence, Timestamp)>>()?.map(|(opened_at, probe, next_probe_at)| {
            OpenCircuit { opened_at, probe: Some(probe).filter(|probe| probe.0 > 0), next_probe_at }
        });
    let failing_since = (failures > 0).then_some(first_failure_at);
    Ok(Circuit { failures, failing_since, closed_at, open, ..Circuit::default() })
}

/// The sequence and the time of a run are relative to the previous run.
fn read_delayed_runs(input: &mut Input<'_>) -> Result<VecDeque<DelayedRun>> {
    let mut run = DelayedRun { first: Sequence(0), published_at: Timestamp(0), messages: 0 };
    let runs = input.take::<Vec<(u64, _, u64)>>()?.into_iter().map(|(gap, elapsed, messages)| {
        let first = Sequence(run.first.0.saturating_add(gap));
        run = DelayedRun { first, published_at: run.published_at.after(elapsed), messages };
        run
    });
    Ok(runs.collect())
}
