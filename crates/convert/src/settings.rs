//! A queue's settings, translated so that the queue behaves as it did.
//!
//! Formats 1 to 6 store a length, and then the number and the value of each setting that is not at the format's
//! default. Format 13 stores the values of all settings in the order of their numbers.

use std::num::NonZeroU32;

use bbq_types::{CircuitBreaker, LEASE_DEFAULT, Millis, QueueName, QueueSettings, RateLimit, RetryBackoff};

use crate::error::{Result, malformed, untranslatable};
use crate::format::EarlyFormat;
use crate::input::Input;

/// The settings that format 13 stores as an `Option`.
const OPTIONAL: [u8; 5] = [6, 7, 20, 21, 22];

/// Written out, because today's defaults may change.
fn defaults(format: EarlyFormat) -> QueueSettings {
    let backoff =
        RetryBackoff { initial: Millis(1000), multiplier_thousandths: 2000, max: Millis(3_600_000) };
    let has_retry_defaults = format == EarlyFormat::V6;
    QueueSettings {
        lease_duration: Some(Millis(30_000)),
        max_attempts: if has_retry_defaults { 25 } else { 0 },
        retry_backoff: has_retry_defaults.then_some(backoff),
        ..QueueSettings::default()
    }
}

pub(crate) fn read(format: EarlyFormat, input: &mut Input<'_>) -> Result<QueueSettings> {
    let mut settings = defaults(format);
    if format == EarlyFormat::V13 {
        for number in 1..=23 {
            if !OPTIONAL.contains(&number) || input.take()? {
                read_one(number, input, &mut settings)?;
            }
        }
    } else {
        let mut fields = Input(input.take()?);
        while !fields.is_empty() {
            read_one(fields.take()?, &mut fields, &mut settings)?;
        }
    }
    Ok(settings)
}

fn read_one(number: u8, input: &mut Input<'_>, settings: &mut QueueSettings) -> Result<()> {
    match number {
        1 => settings.ordering = input.take()?,
        2 => settings.delivery = input.take()?,
        3 => settings.durability = input.take()?,
        4 => settings.lease_duration = Some(input.take()?),
        5 => settings.max_attempts = input.take()?,
        6 => settings.retry_backoff = read_backoff(input)?,
        7 => settings.dead_letter_queue = Some(queue_name(input.take()?)?),
        8 => settings.time_to_live = input.take()?,
        9 => settings.max_messages = input.take()?,
        10 => settings.max_bytes = input.take()?,
        11 => settings.overflow = input.take()?,
        12 => settings.deduplication_window = input.take()?,
        13 => settings.single_active_consumer = input.take()?,
        14 => settings.paused = input.take()?,
        15 => settings.description = input.take()?,
        16 => settings.processing_timeout = input.take()?,
        17 => settings.delay = input.take()?,
        18 => settings.discard_dead_letters = input.take()?,
        19 => settings.dead_letter_expired = input.take()?,
        20 => {
            let (messages, period, burst) = input.take()?;
            settings.rate_limit = Some(RateLimit { messages, period, burst });
        }
        21 => settings.max_in_flight_per_key = NonZeroU32::new(input.take()?),
        22 => {
            let (failures, max_probe_interval, max_open) = input.take()?;
            settings.circuit_breaker = Some(CircuitBreaker { failures, max_probe_interval, max_open });
        }
        23 => settings.outcome_retention = input.take()?,
        _ => return Err(malformed("a queue has an unknown setting")),
    }
    Ok(())
}

/// A single 0 stands for no backoff.
fn read_backoff(input: &mut Input<'_>) -> Result<Option<RetryBackoff>> {
    let initial = input.take()?;
    if initial == Millis(0) {
        return Ok(None);
    }
    let (multiplier_thousandths, max) = input.take()?;
    Ok(Some(RetryBackoff { initial, multiplier_thousandths, max }))
}

pub(crate) fn queue_name(text: &str) -> Result<QueueName> {
    text.parse().map_err(|error| untranslatable(format!("the queue name {text:?}"), error))
}

/// Sets what the format did without a setting. Returns a note for each way in which the queue then differs from one
/// that is created today with the same call.
pub(crate) fn translate(
    format: EarlyFormat,
    name: &QueueName,
    settings: &mut QueueSettings,
) -> Result<Vec<&'static str>> {
    let mut notes = Vec::new();
    if settings.lease_duration == Some(LEASE_DEFAULT) {
        notes.push("lease_duration is set to 30s, because today a stream without it gets a longer lease");
    }
    if format < EarlyFormat::V6 {
        if settings.dead_letter_queue.is_some() {
            settings.dead_letter_expired = true;
            notes.push("dead_letter_expired is set, because expired messages went to the dead-letter queue");
        } else {
            settings.discard_dead_letters = true;
            notes.push("discard_dead_letters is set, because there was no default dead-letter queue");
        }
        let today = QueueSettings::defaults_for(settings.ordering, settings.delivery);
        if settings.max_attempts == 0 && today.max_attempts != 0 {
            notes.push("max_attempts is set to 0, because there was no default limit");
        }
        match (settings.retry_backoff, today.retry_backoff) {
            (None, Some(_)) => {
                notes.push("retry_backoff is turned off, because there was no default backoff");
            }
            (Some(_), _) => notes.push("retry_backoff now has jitter, which makes a delay up to 50 % longer"),
            (None, None) => {}
        }
    }
    let thing = || format!("the settings of queue {name}");
    settings.check().map_err(|error| untranslatable(thing(), error))?;
    if let Some(target) = settings.dead_letter_queue.as_ref().filter(|it| it.namespace() != name.namespace())
    {
        return Err(untranslatable(
            thing(),
            format!("its dead_letter_queue {target} is in another namespace"),
        ));
    }
    Ok(notes)
}
