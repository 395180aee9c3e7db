//! Delivery states, as the trees `records`, `paged_in` and `pages` list them.
//!
//! A restore ends every lease without counting its attempt, so a leased message is read as ready.
//!
//! ```text
//! formats 1 to 6
//! list     | list of consumers: name, peer, transport | list of: identity, state |
//! state    | attempt | uncounted | epoch | size | status and flags u8 | [key] | [lane] | details | [history] |
//! lease    | owner | epoch | granted at | deadline | duration | consumer | in format 6: on expiry u8, [key] |
//! history  | crashes u8 | [ready at] | [error, consumer, time] | [status u8, lease, counted, crashes u8] |
//!
//! format 13
//! list     | list of consumers | list of references to them | list of: identity, `State13` |
//! ```

use std::num::NonZeroU64;
use std::sync::Arc;

use bbq_types::{
    Attempt, Consumer, DeliveryState, DeliveryStatus, Epoch, Failure, FairnessKey, History, IdHash,
    LeaseOwner, OrderingKey, OutcomeKind, Sequence, SubQueue, Timestamp,
};
use serde::Deserialize;

use crate::error::{Result, malformed};
use crate::format::EarlyFormat;
use crate::input::Input;

const HAS_FAIRNESS_KEY: u8 = 128;
const HAS_KEY: u8 = 64;
/// In format 3, it marks a message with which a consumer has crashed, and nothing follows.
const HAS_HISTORY: u8 = 32;

/// The state of a tracked message. Its keys have the hashes of the backup.
pub(crate) struct State {
    pub(crate) delivery: DeliveryState,
    /// Set if the message was cancelled or replaced while it was leased, and so ends with its lease.
    pub(crate) ends_as: Option<OutcomeKind>,
}

/// Reads a whole list. Each state comes with the number that identifies its message. In a list without a
/// `sub_queue`, each state names its own.
pub(crate) fn read_list(
    format: EarlyFormat,
    mut input: Input<'_>,
    sub_queue: Option<SubQueue>,
) -> Result<Vec<(u64, State)>> {
    if format == EarlyFormat::V13 {
        return read_list_13(input);
    }
    let consumers =
        input.take::<Vec<(String, String, &str)>>()?.into_iter().map(|(name, peer, transport)| {
            // A session follows the transport after a space. No session outlives a restore.
            let transport = transport.split(' ').next().unwrap_or_default().to_owned();
            Arc::new(Consumer { name, peer, transport, session: None })
        });
    let mut reader = Reader { format, consumers: consumers.collect(), input };
    let states = (0..reader.input.take::<u64>()?).map(|_| {
        let identity = reader.input.take()?;
        let sub_queue = sub_queue.map_or_else(|| reader.input.take(), Ok)?;
        Ok((identity, State { delivery: reader.state(sub_queue)?, ends_as: None }))
    });
    let states = states.collect::<Result<_>>()?;
    reader.input.finish().map(|()| states)
}

fn end_lease(state: &mut DeliveryState) {
    state.uncounted = state.uncounted.saturating_add(1);
    state.status = DeliveryStatus::Ready;
}

/// The early formats did not record when a failed attempt began.
fn failure(error: &str, consumer: Option<&Arc<Consumer>>, at: Timestamp) -> Result<Failure> {
    let consumer = Arc::clone(consumer.ok_or_else(|| malformed("a failure names no consumer"))?);
    Ok(Failure { error: error.into(), consumer, started_at: at, at })
}

/// Reads the states of formats 1 to 6.
struct Reader<'a> {
    format: EarlyFormat,
    consumers: Vec<Arc<Consumer>>,
    input: Input<'a>,
}

impl Reader<'_> {
    fn state(&mut self, sub_queue: SubQueue) -> Result<DeliveryState> {
        let (attempt, uncounted, epoch, size, byte): (_, _, _, _, u8) = self.input.take()?;
        let unleased = DeliveryState::unleased(size, sub_queue, DeliveryStatus::Ready);
        let mut state = DeliveryState { attempt, uncounted, epoch, ..unleased };
        if byte & HAS_KEY != 0 {
            state.key = Some(OrderingKey([self.input.u64()?, self.input.u64()?]));
        }
        state.lane_key = self.fairness_key(byte)?;
        match byte & !(HAS_FAIRNESS_KEY | HAS_KEY | HAS_HISTORY) {
            0 => {}
            1 | 2 => {
                self.skip_lease()?;
                end_lease(&mut state);
            }
            3 => state.status = DeliveryStatus::Delayed { until: self.input.take()? },
            4 => state.status = DeliveryStatus::Dead { reason: self.input.take::<&str>()?.into() },
            5 => state.status = DeliveryStatus::Blocked,
            6 => state.status = DeliveryStatus::Deleted,
            _ => return Err(malformed("a message has an unknown status")),
        }
        let has_history = byte & HAS_HISTORY != 0;
        let history = match self.format {
            EarlyFormat::V6 if has_history => self.history(&mut state)?,
            EarlyFormat::V6 => History::default(),
            _ => History {
                crashes: if has_history { History::SUSPECT_CRASHES } else { 0 },
                is_retry: state.counted_attempts() > 0,
                ..History::default()
            },
        };
        Ok(DeliveryState { history: history.into_shared(), ..state })
    }

    fn fairness_key(&mut self, flags: u8) -> Result<Option<FairnessKey>> {
        let key = (flags & HAS_FAIRNESS_KEY != 0).then(|| self.input.u64()).transpose()?;
        Ok(key.and_then(NonZeroU64::new).map(FairnessKey))
    }

    fn skip_lease(&mut self) -> Result<()> {
        self.input.take::<[u64; 6]>()?;
        if self.format == EarlyFormat::V6 {
            let on_expiry = self.input.take()?;
            self.fairness_key(on_expiry)?;
        }
        Ok(())
    }

    fn history(&mut self, state: &mut DeliveryState) -> Result<History> {
        let (crashes, ready_at): (u8, Option<Timestamp>) = self.input.take()?;
        let failed: Option<(&str, usize, Timestamp)> = self.input.take()?;
        let last_failure =
            failed.map(|(error, index, at)| failure(error, self.consumers.get(index), at)).transpose()?;
        if self.input.take::<Option<u8>>()?.is_some() {
            self.skip_lease()?;
            self.input.take::<(bool, u8)>()?;
        }
        if state.is_ready() {
            state.ready_at = ready_at.unwrap_or_default();
        }
        Ok(History { crashes, is_retry: last_failure.is_some(), last_failure, ..History::default() })
    }
}

/// The owner, epoch, start, deadline, duration, meaning of an expiry and fairness key.
type Lease13 = (LeaseOwner, [u64; 5], Option<FairnessKey>);

#[derive(Deserialize)]
struct State13<'a> {
    attempt: Attempt,
    uncounted: u32,
    #[serde(borrow)]
    history: Option<History13<'a>>,
    epoch: Epoch,
    size: u32,
    sub_queue: SubQueue,
    key: Option<OrderingKey>,
    lane_key: Option<FairnessKey>,
    ready_at: Timestamp,
    status: Status13<'a>,
}

#[derive(Default, Deserialize)]
struct History13<'a> {
    crashes: u8,
    is_retry: bool,
    #[serde(borrow)]
    last_failure: Option<(&'a str, Timestamp)>,
    lapsed: Option<(Lease13, bool, u8)>,
    /// The ID, whether the message is cancelled, and its successor.
    withdrawal: Option<(IdHash, bool, Option<Sequence>)>,
    awaits_predecessor: bool,
}

#[derive(Deserialize)]
enum Status13<'a> {
    Ready,
    Delayed(Timestamp),
    Leased(#[expect(dead_code, reason = "it is only skipped")] Lease13),
    Blocked,
    Deleted,
    Dead(&'a str),
}

fn read_list_13(input: Input<'_>) -> Result<Vec<(u64, State)>> {
    type List<'a> = (Vec<Consumer>, Vec<usize>, Vec<(u64, State13<'a>)>);
    let (consumers, references, states): List<'_> = input.take_last()?;
    let consumers: Vec<_> = consumers.into_iter().map(Arc::new).collect();
    let mut consumers = references.into_iter().filter_map(|index| consumers.get(index));
    states.into_iter().map(|(identity, state)| Ok((identity, state.convert(&mut consumers)?))).collect()
}

impl State13<'_> {
    /// Takes one of the `consumers` for each of the lease, the last failure and the lapsed lease.
    fn convert<'c>(self, consumers: &mut impl Iterator<Item = &'c Arc<Consumer>>) -> Result<State> {
        let Self { attempt, uncounted, history, epoch, size, sub_queue, key, lane_key, ready_at, status } =
            self;
        let History13 { crashes, is_retry, last_failure, lapsed, withdrawal, awaits_predecessor } =
            history.unwrap_or_default();
        let unleased = DeliveryState::unleased(size, sub_queue, DeliveryStatus::Ready);
        let mut delivery = DeliveryState { attempt, uncounted, epoch, key, lane_key, ready_at, ..unleased };
        let ends_as =
            withdrawal.map(
                |(_, is_cancelled, _)| {
                    if is_cancelled { OutcomeKind::Cancelled } else { OutcomeKind::Replaced }
                },
            );
        match status {
            Status13::Ready => {}
            // The predecessor ends with its lease.
            Status13::Delayed(_) if awaits_predecessor => {}
            Status13::Delayed(until) => delivery.status = DeliveryStatus::Delayed { until },
            Status13::Leased(_) => {
                consumers.next();
                if ends_as.is_none() {
                    end_lease(&mut delivery);
                }
            }
            Status13::Blocked => delivery.status = DeliveryStatus::Blocked,
            Status13::Deleted => delivery.status = DeliveryStatus::Deleted,
            Status13::Dead(reason) => delivery.status = DeliveryStatus::Dead { reason: reason.into() },
        }
        let last_failure =
            last_failure.map(|(error, at)| failure(error, consumers.next(), at)).transpose()?;
        if lapsed.is_some() {
            consumers.next();
        }
        delivery.history = History { crashes, is_retry, last_failure, ..History::default() }.into_shared();
        Ok(State { delivery, ends_as })
    }
}

/// Reads one piece of a record, whose key has the sequence `first`. A state's number is relative to that.
pub(crate) fn read_record(
    format: EarlyFormat,
    value: &[u8],
    (sub_queue, first): (SubQueue, Sequence),
) -> Result<Vec<(u64, State)>> {
    let mut input = Input::verified(value, first.0)?;
    match format {
        EarlyFormat::V1 | EarlyFormat::V3 => input.version(2)?,
        EarlyFormat::V6 => input.version(3)?,
        EarlyFormat::V13 => {}
    }
    let _pieces = input.u16()?;
    read_list(format, input, Some(sub_queue))
}
