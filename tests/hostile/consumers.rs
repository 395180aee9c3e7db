//! Consumers that take what they can get and give nothing back.

use std::time::Duration;

use bbq_client::proto;
use tokio::time::sleep;

use super::{attack, rounds, scale, stranger};
use crate::support::bulk::{Holder, fill, message, stats, until};
use crate::support::{Server, within};

const LEASE: Duration = Duration::from_secs(1);

/// Each time its leases end, the messages that it never read are due again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_that_stops_reading_makes_the_server_no_larger() {
    attack("a consumer that reads once and stops", &[], async |server: &Server| {
        let (wire, _) = stranger(server, "unread").await;
        fill(&wire, "unread", 1000 * scale(), || message(vec![b'x'; 10_000])).await;
        let request = proto::SubscribeRequest {
            queue: "unread".to_owned(),
            max_in_flight: 10_000,
            lease_duration: Some(LEASE.try_into().unwrap()),
            ..proto::SubscribeRequest::default()
        };
        let mut unread = wire.queues.clone().subscribe(request).await.unwrap().into_inner();
        within("the first messages", unread.message()).await.unwrap();
        rounds(server, async || sleep(LEASE).await).await;
        unread
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_queue_never_takes_all_tracked_messages() {
    let few = ["--set", "broker.tracked_messages_max=2000"];
    attack("tracked messages of one queue", &few, async |server: &Server| {
        let (wire, secret) = stranger(server, "greedy").await;
        fill(&wire, "greedy", 4000, || message("x")).await;
        let holder = Holder::start(server, &secret, "greedy", 4000);
        until(&wire, "greedy", |stats| stats.leased >= 900).await;
        // It gets what it can.
        let (mut leased, mut looks) = (0, 0);
        while looks < 10 {
            let now = stats(&wire, "greedy").await.leased;
            looks = if now == leased { looks + 1 } else { 0 };
            leased = now;
            sleep(Duration::from_millis(20)).await;
        }
        holder
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_dead_consumer_held_comes_back_and_goes_beside_others() {
    attack("a consumer that holds many and dies, and a purge", &[], async |server: &Server| {
        let (wire, secret) = stranger(server, "held").await;
        let count = if scale() == 1 { 10_000 } else { 1_000_000 };
        rounds(server, async || {
            fill(&wire, "held", count, || message("x")).await;
            let holder = Holder::start(server, &secret, "held", count);
            until(&wire, "held", |stats| stats.leased == u64::try_from(count).unwrap()).await;
            drop(holder);
            until(&wire, "held", |stats| stats.leased == 0).await;
            let request = proto::PurgeQueueRequest { name: "held".to_owned() };
            wire.admin.clone().purge_queue(request).await.unwrap();
            until(&wire, "held", |stats| stats.ready + stats.delayed == 0).await;
        })
        .await;
    })
    .await;
}
