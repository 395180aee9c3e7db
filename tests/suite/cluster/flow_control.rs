//! Rate limits, circuits and schedules in a cluster: a new leader goes on where the old one stopped.

use std::time::Duration;

use bbq_client::proto::{CircuitState, QueueSettings, ScheduleSpec};
use bbq_client::{Message, Nack};
use bbq_harness::cluster::Cluster;
use bbq_harness::eventually;

const WAIT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_grants_no_new_burst_and_keeps_a_circuit_open() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.admin();
    cluster.run(&["queue", "create", "limited", "--rate", "1/h", "--burst", "2"]).await.ok();
    cluster.run(&["queue", "create", "guarded", "--circuit-breaker", "1"]).await.ok();
    for queue in ["limited", "guarded"] {
        client.publish_all(queue, vec![Message::new("x"); 5]).await.unwrap();
    }
    assert_eq!(client.receive("limited", 1, WAIT, None).await.unwrap().len(), 1);
    let failed = client.receive("guarded", 1, WAIT, None).await.unwrap();
    client.nack("guarded", &[failed[0].receipt()], &Nack::new()).await.unwrap();

    cluster.kill(cluster.leader().await).await;
    let guarded = eventually("a new leader", async || client.get_queue("guarded").await.ok()).await;
    assert_eq!(guarded.stats.unwrap().circuit_state(), CircuitState::Open);
    for queue in ["limited", "guarded"] {
        assert_eq!(client.receive(queue, 5, WAIT, None).await.unwrap().len(), 1, "{queue}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_keeps_the_pauses_and_rates_of_kinds_and_keys() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.admin();
    cluster.run(&["queue", "create", "q", "--rate-per-key", "1/h"]).await.ok();
    cluster.run(&["queue", "pause", "q", "--kind", "paused"]).await.ok();
    cluster.run(&["queue", "throttle", "q", "1/h", "--kind", "slow"]).await.ok();
    let held = Message::new("held");
    for message in [held.clone().kind("paused"), held.clone().kind("slow"), held.fairness_key("k")] {
        client.publish_all("q", vec![message; 3]).await.unwrap();
    }
    for _ in 0..2 {
        let received = client.receive("q", 1, WAIT, None).await.unwrap();
        client.ack("q", &[received[0].receipt()]).await.unwrap();
    }

    cluster.kill(cluster.leader().await).await;
    eventually("a new leader", async || client.get_queue("q").await.ok()).await;
    client.publish_all("q", vec![Message::new("free")]).await.unwrap();
    let received = client.receive("q", 10, WAIT, None).await.unwrap();
    assert_eq!(received.iter().map(|it| it.body().to_vec()).collect::<Vec<_>>(), [b"free"]);
    assert!(client.receive("q", 10, Duration::from_millis(300), None).await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn every_time_of_every_schedule_fires_once_while_leaders_are_killed() {
    const SCHEDULES: usize = 20;
    let mut cluster = Cluster::start(3).await;
    let client = cluster.admin();
    client.create_queue("ticks", QueueSettings::default()).await.unwrap();
    // However slow the machine is, no time is missed.
    let missed_after = Some(Duration::from_secs(3600).try_into().unwrap());
    let spec = ScheduleSpec { missed_after, ..ScheduleSpec::new("* * * * * *", "ticks") };
    let names: Vec<_> = (0..SCHEDULES).map(|number| format!("tick-{number}")).collect();
    for name in &names {
        client.create_schedule(name, spec.clone()).await.unwrap();
    }
    let fired = async || Some(client.get_schedule(&names[SCHEDULES - 1]).await.ok()?.fired);
    for _ in 0..2 {
        let leader = cluster.leader().await;
        let before = eventually("a leader", fired).await;
        cluster.kill(leader).await;
        eventually("further times", async || fired().await.filter(|&now| now >= before + 2)).await;
        cluster.restart(leader).await;
    }
    for name in &names {
        cluster.run(&["schedule", "pause", name]).await.ok();
    }

    let peeked = cluster.run(&["peek", "ticks", "--count", "10000", "--json"]).await.json();
    for name in &names {
        let own = peeked.iter().map(|it| &it["attributes"]).filter(|it| it["bbq-schedule"] == **name);
        let parse = |text: &str| text.parse::<prost_types::Timestamp>().unwrap().seconds;
        let times: Vec<_> = own.map(|it| parse(it["bbq-scheduled-at"].as_str().unwrap())).collect();
        assert_eq!(times, Vec::from_iter(times[0]..=times[times.len() - 1]), "{name}");
    }
}
