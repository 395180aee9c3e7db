//! Draws how eagerly a simulated broker pages. With the defaults, the few messages of a run stay resident.

use bbq_broker::BrokerSettings;
use bbq_engine::TRACKED_BYTES;
use rand::RngExt as _;
use rand::rngs::SmallRng;

pub fn draw(rng: &mut SmallRng, settings: BrokerSettings) -> BrokerSettings {
    let few = TRACKED_BYTES * rng.random_range(1..12);
    let (paging_threshold_bytes, paging_target_bytes_min) = match rng.random_range(0..6) {
        0 => return settings,
        // Messages are paged in ahead of their time.
        1 => (0, settings.paging_target_bytes_min),
        2 => (few, few),
        // Every message is paged out that no consumer is about to take.
        _ => (0, 0),
    };
    let page_out_messages_max = [1, 2, 5, settings.page_out_messages_max][rng.random_range(0..4)];
    BrokerSettings { paging_threshold_bytes, paging_target_bytes_min, page_out_messages_max, ..settings }
}

/// Whether even the messages that are needed within seconds lack memory.
pub fn is_short_of_memory(settings: &BrokerSettings) -> bool {
    settings.paging_target_bytes_min < BrokerSettings::default().paging_target_bytes_min
}

/// How late a paged message may become ready, in milliseconds: the longest pause between two reads of a page.
pub fn lateness_ms(settings: &BrokerSettings) -> u64 {
    if is_short_of_memory(settings) { 250 } else { 0 }
}
