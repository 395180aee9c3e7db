//! Generates `docs/reference/limits.md` from `limits.md.in`, and checks the page against the table of reasons.
//!
//! A placeholder such as `{bytes limits.message_bytes}` has a unit and a source. The source is one of the
//! [`figures`], or a constant. Most constants are private, so they are read from the source files. If several
//! have the same name, a file or directory tells them apart, as in `validate::WAIT_MAX`.
//!
//! The third cell of each table row becomes two cells, one for each of two memory budgets.

use std::collections::HashMap;
use std::fs;
use std::path::PathBuf;

use bbq_api::reason::Reason;
use bbq_broker::{LoneNamespace, Pool};
use bbq_limits::{MemoryPressure, Slots};
use bbq_transport::{ConnectionSlots, StreamPool};
use bbq_types::{MemoryBudget, RowKind, remaining_queue_share, remaining_share};
use tonic::Code;

use super::{check_or_update, root, server_files};
use crate::config::{AvailableMemory, Config, Memory};
use crate::middleware::admission::LoneCalls;
use crate::service::WaitingCalls;

const PAGE: &str = "docs/reference/limits.md";
const TEMPLATE: &str = include_str!("limits.md.in");
const MIB: u64 = 1 << 20;
/// The length that the page assumes for the name of a queue, a topic, a schedule or a consumer.
const NAME_BYTES: usize = 30;

#[test]
fn the_limits_page_is_current() {
    let constants = Constants::read();
    let (main, others) = TEMPLATE.split_at(TEMPLATE.find("## Other budgets").unwrap());
    let page = render(main, [256, 2048], &constants) + &render(others, [128, 1024], &constants);
    check_or_update(PAGE, &page);
}

#[test]
fn the_limits_page_has_every_reason_for_a_limit_and_no_unknown_one() {
    let page = fs::read_to_string(root().join(PAGE)).unwrap();
    let quoted = page.split('`').skip(1).step_by(2);
    let names = quoted.filter(|text| text.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_'));
    let listed: Vec<_> =
        names.map(|name| Reason::from_name(name).unwrap_or_else(|| panic!("{name} is no reason"))).collect();
    for reason in Reason::ALL {
        let spec = reason.spec();
        let is_limit = spec.code == Code::ResourceExhausted
            || ["TOO_MANY", "TOO_LARGE", "TOO_LONG", "STALLED"].iter().any(|word| spec.name.contains(word));
        assert!(!is_limit || listed.contains(reason), "{} needs a row in limits.md.in", spec.name);
    }
}

#[test]
fn a_constant_that_is_read_from_the_source_has_its_compiled_value() {
    let constants = Constants::read();
    assert_eq!(constants.value("FIELDS_MAX", "api"), bbq_api::bounds::FIELDS_MAX as u64);
    assert_eq!(constants.value("RESULT_BYTES_MAX", ""), bbq_types::RESULT_BYTES_MAX as u64);
    assert_eq!(constants.value("PRODUCER_RETENTION", ""), bbq_types::PRODUCER_RETENTION.0);
    assert_eq!(u128::from(constants.value("REPAIR_WAIT_MAX", "")), bbq_broker::REPAIR_WAIT_MAX.as_millis());
}

/// Fills in `template` for two budgets, which are in MiB.
fn render(template: &str, budgets: [u64; 2], constants: &Constants) -> String {
    let [small, large] = budgets.map(|mebibytes| figures(MemoryBudget::new(mebibytes * MIB), constants));
    let fill = |text: &str, figures: &HashMap<&str, u64>| {
        let mut parts = text.split('{');
        let mut filled = parts.next().unwrap().to_owned();
        for part in parts {
            let (placeholder, rest) = part.split_once('}').unwrap();
            let (unit, source) = placeholder.split_once(' ').unwrap();
            let (place, name) = source.split_once("::").unwrap_or(("", source));
            let value = figures.get(source).copied().unwrap_or_else(|| constants.value(name, place));
            filled += &with_unit(value, unit);
            filled += rest;
        }
        filled
    };
    let render_line = |line: &str| {
        let mut cells: Vec<_> = line.split('|').map(|cell| fill(cell, &small)).collect();
        if let Some(cell) = line.split('|').nth(3) {
            let second = fill(cell, &large);
            cells.insert(4, if second == cells[3] && cell != "---" { " same ".to_owned() } else { second });
        }
        cells.join("|") + "\n"
    };
    template.lines().map(render_line).collect()
}

/// The limits that depend on the budget or on a setting, as a lone token name or namespace meets them.
fn figures(budget: MemoryBudget, constants: &Constants) -> HashMap<&'static str, u64> {
    let mut config = Config { memory: Memory::Fixed(budget), ..Config::default() };
    config.fit(AvailableMemory { cgroup: None, machine: u64::MAX });
    let Config { limits, broker, http2, quic, web, operations, jwt, store, .. } = config;

    let lone = |limit: u64| remaining_share(limit, 0, 0);
    let connections_max = ConnectionSlots::capacity_for(config.budget);
    let calls = LoneCalls::measure(limits.calls);
    let buffers = bbq_api::buffers::BufferPool::new(budget.requests(), MemoryPressure::new(budget));

    let cost = |name: &str| constants.value(name, "memory");
    let namespace = LoneNamespace::new(&broker);
    let of_queue = |pool| remaining_queue_share(namespace.share(pool), 0);
    let reserved_of_queue = |pool| remaining_queue_share(namespace.reserved_share(pool), 0);
    let stored = namespace.share(Pool::Stored);
    let pages = namespace.share(Pool::Pages) / cost("PAGE_RECORD_BYTES");
    let name_bytes = NAME_BYTES as u64;
    // The default window of the clients' subscriptions.
    let leases_per_stream = 100;
    let lease_bytes = cost("TRACKED_BYTES") + cost("LEASE_OWNER_BYTES").div_ceil(leases_per_stream);
    let failing_key_bytes = cost("TRACKED_BYTES") + cost("FAILED_CONSUMER_BYTES") + name_bytes;
    let schedule_bytes = RowKind::Schedule.memory_bytes(&"a".repeat(NAME_BYTES), &[0; 1024]);

    HashMap::from([
        ("memory", budget.total()),
        ("memory_low", memory_low_threshold(budget)),
        ("name_bytes", name_bytes),
        // Settings, and limits that the configuration derives.
        ("limits.message_bytes", limits.message_bytes as u64),
        ("limits.request_bytes", limits.request_bytes as u64),
        ("limits.batch_items", limits.batch_items as u64),
        ("limits.in_flight_messages", limits.in_flight_messages.into()),
        ("limits.in_flight_bytes", limits.in_flight_bytes),
        ("limits.upload_idle_ms", limits.upload_idle_ms),
        ("limits.http1_idle_ms", limits.http1_idle_ms),
        ("limits.handshake_timeout_ms", limits.handshake_timeout_ms),
        ("limits.unauthenticated_calls", limits.unauthenticated_calls as u64),
        ("broker.routed_messages", broker.routed_messages),
        ("broker.routed_bytes", broker.routed_bytes),
        ("broker.routed_sub_queues", broker.routed_sub_queues as u64),
        ("broker.queues_in_metrics", broker.queues_in_metrics as u64),
        ("broker.token_bytes", broker.token_bytes_max()),
        ("connections_max", connections_max as u64),
        ("http2.unauthenticated_max", http2.unauthenticated_max as u64),
        ("http2.authentication_timeout_ms", http2.authentication_timeout_ms),
        ("http2.early_cancels_burst", http2.early_cancels_burst.into()),
        ("http2.early_cancels_per_second", http2.early_cancels_per_second.into()),
        ("calls_per_connection", http2.streams_max.min(quic.streams_max).into()),
        ("web.connections_max", web.connections_max as u64),
        ("operations.connections_max", operations.connections_max as u64),
        ("jwt.lifetime_max_ms", jwt.lifetime_max_ms),
        ("store.reserve_bytes", store.reserve_bytes),
        // Constants that `Constants` cannot evaluate.
        ("RESPONSE_BYTES_MAX", bbq_broker::RESPONSE_BYTES_MAX),
        ("RETRY_DELAY_MAX", bbq_types::RETRY_DELAY_MAX.0),
        ("priority_max", bbq_types::Priority::MAX.number().into()),
        // The shares of a token name.
        ("streams", calls.streams),
        ("unary_calls", calls.unary),
        ("settling_calls", calls.settling),
        ("waiting_calls", lone(WaitingCalls::new(limits.calls).limit())),
        ("reads", lone(constants.value("READS_MAX", "service"))),
        ("new_jwts", lone(constants.value("WAITING_MAX", "jwt"))),
        ("upload_bytes", lone(buffers.shared_bytes())),
        ("unsent_bytes", lone(broker.unsent_bytes_max)),
        ("connections", lone_connections(connections_max)),
        ("table_streams", lone(StreamPool::new(config.budget).limit()) / bbq_transport::h2::STREAM_BYTES),
        ("web_connections", lone_connections(web.connections_max)),
        ("producer_bytes", lone(namespace.retained_results_limit())),
        ("producers", lone(namespace.retained_results_limit()) / bbq_types::PRODUCER_BYTES),
        // The shares of a namespace, and of one queue in it.
        ("leases", of_queue(Pool::Leases) / lease_bytes),
        ("reserved_leases", reserved_of_queue(Pool::Leases) / lease_bytes),
        ("blocked", of_queue(Pool::LookAhead) / cost("BLOCKED_BYTES")),
        ("reserved_blocked", reserved_of_queue(Pool::LookAhead) / cost("BLOCKED_BYTES")),
        ("failing_key_bytes", failing_key_bytes),
        ("failing_keys", of_queue(Pool::LookAhead) / failing_key_bytes),
        ("reserved_failing_keys", reserved_of_queue(Pool::LookAhead) / failing_key_bytes),
        ("delayed", pages * bbq_types::PAGE_ENTRIES_MAX as u64),
        ("deleted", namespace.share(Pool::Tombstones) / cost("TOMBSTONE_BYTES")),
        ("queues", stored / (cost("QUEUE_BYTES") + name_bytes)),
        ("topics", stored / (cost("TOPIC_BYTES") + name_bytes)),
        ("schedules", stored / schedule_bytes),
    ])
}

/// How many of `limit` connections one token name can have.
fn lone_connections(limit: usize) -> u64 {
    let slots = Slots::new(limit as u64, 0);
    let connect = || slots.admit(&(), ()).ok().filter(|(slot, _)| slot.pin(&()).is_ok());
    let connections: Vec<_> = std::iter::from_fn(connect).collect();
    connections.len() as u64
}

/// The highest `bbq_memory_used_bytes`, in whole MiB, at which publishes are accepted.
fn memory_low_threshold(budget: MemoryBudget) -> u64 {
    let pressure = MemoryPressure::new(budget);
    let is_accepted = |&used: &u64| {
        pressure.record(used);
        pressure.check().is_ok()
    };
    (0..).map(|mebibytes| mebibytes * MIB).take_while(is_accepted).last().unwrap()
}

/// Formats a value. Whatever is rounded is rounded down, so that the page promises no more than there is.
fn with_unit(value: u64, unit: &str) -> String {
    let in_largest = |units: &[(u64, &str)], value: u64| {
        let (size, name) = units.iter().find(|(size, _)| value.is_multiple_of(*size)).unwrap();
        format!("{} {name}", with_unit(value / size, "count"))
    };
    // A single day, hour or minute is written in the next smaller unit, which avoids "1 days".
    let times = [(86_400_000, "days"), (3_600_000, "h"), (60_000, "min"), (1000, "s"), (1, "ms")];
    let times = times.map(|(size, name)| (if value == size && value > 1000 { u64::MAX } else { size }, name));
    match unit {
        "count" if value < 1000 => value.to_string(),
        "count" => format!("{},{:03}", with_unit(value / 1000, "count"), value % 1000),
        "about" => {
            let step = if value < 10_000 { 100 } else { 10_u64.pow((value.ilog10() - 2).max(3)) };
            with_unit(value - value % step, "count")
        }
        "bytes" => in_largest(&[(1 << 30, "GiB"), (MIB, "MiB"), (1 << 10, "KiB"), (1, "bytes")], value),
        "mebibytes" => format!("{} MiB", with_unit(value / MIB, "count")),
        "minutes" => format!("{} minutes", value / 60_000),
        "ms" => in_largest(&times, value),
        "seconds" => with_unit(value * 1000, "ms"),
        _ => panic!("limits.md.in has the unknown unit {unit}"),
    }
}

/// The server's source files, to read constants from.
struct Constants(Vec<(PathBuf, String)>);

impl Constants {
    fn read() -> Self {
        let read = |path: PathBuf| {
            let text = fs::read_to_string(&path).unwrap();
            (path.strip_prefix(root()).unwrap().with_extension(""), text)
        };
        Self(server_files().into_iter().map(read).collect())
    }

    /// The value of the only constant `name` in a file or directory named `place`, or anywhere if that is empty.
    /// A duration is in milliseconds.
    fn value(&self, name: &str, place: &str) -> u64 {
        let declaration = format!("const {name}: ");
        let files =
            self.0.iter().filter(|(path, _)| place.is_empty() || path.iter().any(|part| part == place));
        let found: Vec<_> = files.filter_map(|(_, text)| Some(text.split_once(&declaration)?.1)).collect();
        assert_eq!(found.len(), 1, "there must be exactly one constant {place}::{name}");
        let (_, expression) = found[0].split_once(';').unwrap().0.split_once('=').unwrap();
        self.evaluate(expression.trim(), place)
    }

    /// Evaluates sums, products and shifts without parentheses, and the constructors of `Millis` and `Duration`.
    fn evaluate(&self, expression: &str, place: &str) -> u64 {
        let evaluate = |part: &str| self.evaluate(part.trim(), place);
        if let Some((constructor, argument)) = expression.split_once('(') {
            let milliseconds = match constructor {
                "Millis" | "Duration::from_millis" => 1,
                "Millis::seconds" | "Duration::from_secs" => 1000,
                _ => panic!("cannot evaluate {expression}; add the constant to `figures`"),
            };
            milliseconds * evaluate(argument.strip_suffix(')').unwrap())
        } else if let Some((left, right)) = expression.split_once("<<") {
            evaluate(left) << evaluate(right)
        } else if let Some((left, right)) = expression.split_once('+') {
            evaluate(left) + evaluate(right)
        } else if let Some((left, right)) = expression.split_once('*') {
            evaluate(left) * evaluate(right)
        } else {
            expression.replace('_', "").parse().unwrap_or_else(|_| self.value(expression, place))
        }
    }
}
