//! Rate limits, fairness keys, circuit breakers and schedules.

use std::time::Duration;

use bbq_client::proto::CircuitState;
use bbq_client::{CircuitBreaker, Error, Message, RateLimit, ScheduleSpec};

use crate::Outcome;
use crate::context::{Context, expect, expect_eq, next, take};

pub async fn flow_control(context: &Context) -> Outcome {
    settings(context).await?;
    fairness(context).await?;
    schedules(context).await
}

async fn settings(context: &Context) -> Outcome {
    let Context { client, queue, .. } = context;
    let rate_limit = RateLimit::new(1000, Duration::from_secs(1)).with_burst(10);
    let declared = client.ensure_queue(queue).max_in_flight_per_key(1).rate_limit(rate_limit);
    declared.circuit_breaker(CircuitBreaker::new(5)).await?;
    let queue = client.get_queue(queue).await?;
    let settings = queue.settings.ok_or("no settings")?;
    expect_eq("the limit per key", settings.max_in_flight_per_key, 1)?;
    expect_eq("the rate limit", settings.rate_limit, Some(rate_limit))?;
    expect_eq("the failures", settings.circuit_breaker.map(|breaker| breaker.failures), Some(5))?;
    expect_eq("the circuit", queue.stats.ok_or("no counts")?.circuit_state(), CircuitState::Closed)
}

async fn fairness(context: &Context) -> Outcome {
    let bodies = ["a0", "a1", "a2", "a3", "a4", "b0"];
    let messages = bodies.map(|body| Message::new(body).fairness_key(&body[..1]));
    context.client.publish_all(&context.queue, messages.to_vec()).await?;
    let mut subscription = context.subscribe().max_in_flight(10).concurrency(10).start().await?;
    let first = take(&mut subscription, 2).await?;
    let mut seen: Vec<_> =
        first.iter().map(|job| (&job.body()[..], job.message().fairness_key.as_str())).collect();
    seen.sort_unstable();
    expect_eq("the first two", seen, vec![(&b"a0"[..], "a"), (&b"b0"[..], "b")])?;
    context.counts(4, 2).await?;
    for job in first {
        job.ack().await?;
    }
    for _ in 0..4 {
        next(&mut subscription).await?.ack().await?;
    }
    subscription.close().await;
    context.counts(0, 0).await
}

async fn schedules(context: &Context) -> Outcome {
    let Context { client, queue, .. } = context;
    let name = format!("{queue}-tick");
    let spec = ScheduleSpec::new("* * * * * *", queue).with_message("tick");
    expect_eq("the next runs", client.ensure_schedule(&name, spec).await?.next_runs.len(), 3)?;
    let mut subscription = context.subscribe().start().await?;
    let tick = next(&mut subscription).await?;
    expect_eq("the body", &tick.body()[..], &b"tick"[..])?;
    expect_eq("the attribute", tick.attributes().get("bbq-schedule"), Some(&name))?;
    tick.ack().await?;
    subscription.close().await;
    let listed = client.all_schedules(queue).await?.into_iter().map(|schedule| schedule.name).collect();
    expect_eq("the schedules", listed, vec![name.clone()])?;

    client.delete_schedule(&name).await?;
    let gone = client.get_schedule(&name).await;
    let is_gone =
        matches!(&gone, Err(error @ Error::NotFound(_)) if error.reason() == Some("SCHEDULE_NOT_FOUND"));
    expect(is_gone, "the schedule is not gone", &gone)?;
    let bad = client.ensure_schedule(&name, ScheduleSpec::new("61 * * * *", queue)).await;
    expect(matches!(bad, Err(Error::InvalidArgument(_))), "minute 61 is not refused", &bad)
}
