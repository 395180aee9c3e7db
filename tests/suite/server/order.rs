//! FIFO order across crashes, the single active consumer, pausing, and changing the settings of a queue in
//! use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bbq_client::{Client, Delivery, Nack, Subscription};
use bbq_harness::{Server, eventually, scaled, within};
use serde_json::json;
use tokio::sync::Mutex;

const QUEUE: &str = "q";

async fn subscribe(client: &Client, in_flight: u32) -> Subscription {
    let builder = client.subscribe(QUEUE).max_in_flight(in_flight).auto_extend(false);
    within("subscribing", builder.start()).await.unwrap()
}

async fn next(from: &mut Subscription) -> Delivery {
    within("a delivery", from.next()).await.unwrap().unwrap()
}

fn number(delivery: &Delivery) -> usize {
    std::str::from_utf8(delivery.body()).unwrap().parse().unwrap()
}

/// The successful acks in order, and the latest error for each message without one.
#[derive(Default)]
struct Acks {
    counted: Vec<usize>,
    failed: BTreeMap<usize, String>,
}

/// Acks must be in order and without duplicates.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fifo_holds_while_consumers_die_and_the_server_is_killed() {
    const ROUNDS_MAX: usize = 500;
    let messages: usize = scaled(100, 300);
    let mut server = Server::start().await;
    server.run(&["queue", "create", QUEUE, "--ordering", "fifo", "--retry-initial", "0s"]).await.ok();
    let client = server.client().await;
    client.publish_all(QUEUE, (0..messages).map(|n| n.to_string().into()).collect()).await.unwrap();
    let acks = Arc::new(Mutex::new(Acks::default()));
    for round in 0..=ROUNDS_MAX {
        let stats = server.client().await.get_queue(QUEUE).await.unwrap().stats.unwrap();
        if stats.ready + stats.leased == 0 {
            break;
        }
        assert!(round < ROUNDS_MAX, "{stats:?} are left");
        let clients = [server.client().await, server.client().await, server.client().await];
        let workers = clients.map(|client| tokio::spawn(work(client, round, Arc::clone(&acks))));
        for worker in workers {
            within("a round", worker).await.unwrap();
        }
        // A killed server holds the messages of departed consumers for a grace period, so stop killing it
        // eventually.
        if round.is_multiple_of(4) && round < scaled(4, 100) {
            server.kill().await;
            server = server.restart().await;
        }
    }
    let Acks { counted, failed } = &*acks.lock().await;
    println!("messages without a confirmed ack: {failed:?}");
    assert!(counted.is_sorted_by(|earlier, later| earlier < later), "{counted:?}");
    let lost: Vec<_> = (0..messages).filter(|n| !counted.contains(n) && !failed.contains_key(n)).collect();
    assert!(lost.is_empty(), "{lost:?} are gone, and nobody acked them");
    assert!(counted.len() > messages * 9 / 10, "only {} acks counted", counted.len());
}

/// Acks most of the messages it receives, then disconnects while holding the rest.
async fn work(client: Client, round: usize, acks: Arc<Mutex<Acks>>) {
    let mut subscription = subscribe(&client, 7).await;
    for step in 0..30 {
        let Ok(delivery) = tokio::time::timeout(Duration::from_millis(300), subscription.next()).await else {
            return;
        };
        let delivery = delivery.unwrap().unwrap();
        if (step + round) % 11 == 5 {
            // A nacked message is redelivered before all later ones.
            let _ = delivery.nack_with(Nack::new()).await;
            continue;
        }
        let n = number(&delivery);
        // The lock serializes acks, so that they are recorded in commit order.
        let mut acks = acks.lock().await;
        match within("an ack", delivery.ack()).await {
            Ok(()) => {
                acks.failed.remove(&n);
                // Acking a message that another consumer has already acked also succeeds.
                if !acks.counted.contains(&n) {
                    acks.counted.push(n);
                }
            }
            // Usually a nack of an earlier message revoked the lease. If only the response was lost, the ack
            // counted.
            Err(error) => _ = acks.failed.insert(n, error.to_string()),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fifo_nack_revokes_later_deliveries() {
    let server = Server::start().await;
    server.run(&["queue", "create", QUEUE, "--ordering", "fifo", "--retry-initial", "0s"]).await.ok();
    server.run(&["publish", QUEUE, "0", "1", "2"]).await.ok();
    let client = server.client().await;
    let mut stream = subscribe(&client, 3).await;
    let held = [next(&mut stream).await, next(&mut stream).await, next(&mut stream).await];
    let [first, second, third] = held;
    first.ack().await.unwrap();
    second.nack_with(Nack::new()).await.unwrap();
    let late = third.ack().await.unwrap_err();
    assert!(late.to_string().contains("redelivered with a newer receipt"), "{late}");
    let again = [next(&mut stream).await, next(&mut stream).await];
    assert_eq!(again.each_ref().map(number), [1, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_consumer_takes_over_when_the_active_one_leaves() {
    let server = Server::start().await;
    server.run(&["queue", "create", QUEUE, "--single-active-consumer"]).await.ok();
    let clients = [server.client().await, server.client().await];
    let mut first = subscribe(&clients[0], 10).await;
    let mut second = subscribe(&clients[1], 10).await;
    server.run(&["publish", QUEUE, "0", "1"]).await.ok();
    let held = [next(&mut first).await, next(&mut first).await];
    for delivery in held {
        delivery.ack().await.unwrap();
    }
    // The departing consumer holds no leases.
    drop(first);
    eventually("one consumer is left", async || {
        let stats = clients[1].get_queue(QUEUE).await.unwrap().stats.unwrap();
        (stats.consumers == 1).then_some(())
    })
    .await;
    server.run(&["publish", QUEUE, "2"]).await.ok();
    assert_eq!(number(&next(&mut second).await), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_survives_a_kill_until_resumed() {
    let mut server = Server::start().await;
    server.run(&["queue", "create", QUEUE]).await.ok();
    server.run(&["queue", "pause", QUEUE]).await.ok();
    server.run(&["publish", QUEUE, "0"]).await.ok();
    let client = server.client().await;
    assert_eq!(client.receive(QUEUE, 1, Duration::ZERO, None).await.unwrap().len(), 0);
    server.kill().await;
    let server = server.restart().await;
    let shown = server.run(&["queue", "show", QUEUE, "--json"]).await.json().remove(0);
    assert_eq!((&shown["settings"]["paused"], &shown["ready"]), (&json!(true), &json!(1)));
    let client = server.client().await;
    let mut waiting = subscribe(&client, 1).await;
    server.run(&["queue", "resume", QUEUE]).await.ok();
    assert_eq!(number(&next(&mut waiting).await), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_change_while_the_queue_is_in_use() {
    let server = Server::start().await;
    server.run(&["queue", "create", QUEUE]).await.ok();
    server.run(&["publish", QUEUE, "0"]).await.ok();
    let update = ["queue", "update", QUEUE, "--max-attempts", "3", "--durability", "buffered", "--json"];
    let changed = server.run(&update).await.json().remove(0);
    assert_eq!(
        (&changed["settings"]["max_attempts"], &changed["settings"]["durability"]),
        (&json!(3), &json!("buffered"))
    );
    let error = server.run(&["queue", "update", QUEUE, "--ordering", "fifo"]).await.error_line();
    assert!(error.contains("ordering") && error.contains("drain or purge"), "{error}");
    let error = server.run(&["queue", "update", QUEUE]).await.error_line();
    assert!(error.contains("nothing to change"), "{error}");
    server.run(&["queue", "purge", QUEUE]).await.ok();
    server.run(&["queue", "update", QUEUE, "--ordering", "fifo", "--max-attempts", "0"]).await.ok();
    let shown = server.run(&["queue", "show", QUEUE, "--json"]).await.json().remove(0);
    assert_eq!(
        (&shown["settings"]["ordering"], shown["settings"].get("max_attempts")),
        (&json!("fifo"), Some(&json!(0)))
    );
}
