//! Reports the memory budget at startup, and keeps measuring how much of it the process uses.

use std::time::Duration;

use bbq_os::platform;
use tokio::time::MissedTickBehavior;

use crate::config::{AvailableMemory, Config, Memory};
use crate::middleware::upload::MemoryPressure;

/// How often the memory in use is measured.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum number of samples between two warnings: one minute.
const SAMPLES_PER_WARNING: u32 = 600;

/// Logs the budget and where it comes from. Warns if the system allows less.
pub(super) fn report_budget(config: &Config) {
    let available = AvailableMemory::detect();
    let budget_mib = config.budget.total() >> 20;
    let limit_mib = available.limit() >> 20;
    let source = match (config.memory, available.cgroup) {
        (Memory::Fixed(_), _) => "the setting `memory`",
        (Memory::Auto, Some(_)) => "the cgroup's limit",
        (Memory::Auto, None) => "half of the machine's memory",
    };
    tracing::info!("the memory budget is {budget_mib} MiB, from {source}");
    if budget_mib > limit_mib {
        tracing::warn!(
            "the memory budget is {budget_mib} MiB, but the system allows only {limit_mib} MiB and may kill \
             the server under load; raise the limit, or lower `memory` (128MiB at least)"
        );
    }
    #[expect(clippy::cast_precision_loss, reason = "a gauge")]
    metrics::gauge!("bbq_memory_budget_bytes").set(config.budget.total() as f64);
}

/// Feeds measurements to `pressure` and to the metrics. Never returns. Cancel safe.
pub(super) async fn monitor(pressure: MemoryPressure) {
    let used_gauge = metrics::gauge!("bbq_memory_used_bytes");
    let low_gauge = metrics::gauge!("bbq_memory_low");
    let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut samples_until_warning = 0_u32;
    loop {
        ticks.tick().await;
        // Without a measurement, only the shares of the budget apply.
        let used = platform::anonymous_memory().unwrap_or(0);
        pressure.record(used);
        let low = pressure.check().err();
        #[expect(clippy::cast_precision_loss, reason = "a gauge")]
        used_gauge.set(used as f64);
        low_gauge.set(u8::from(low.is_some()));
        samples_until_warning = samples_until_warning.saturating_sub(1);
        if samples_until_warning == 0
            && let Some(low) = low
        {
            samples_until_warning = SAMPLES_PER_WARNING;
            tracing::warn!(
                "refusing publishes, because {} of {} MiB of memory are in use; if this lasts, raise \
                 `memory`",
                low.used >> 20,
                low.budget >> 20
            );
        }
    }
}
