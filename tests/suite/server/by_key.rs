//! `BY_KEY` ordering: each key stays in order across crashes, and a blocked key does not block others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bbq_client::{Client, Delivery, Message, Nack, Subscription};
use bbq_harness::{Server, eventually, scaled, within};
use serde_json::{Value, json};
use tokio::sync::Mutex;

const QUEUE: &str = "q";
const KEYS: usize = 7;

/// The acked messages, by key.
type Acked = Arc<Mutex<BTreeMap<String, Vec<usize>>>>;

async fn subscribe(client: &Client, in_flight: u32) -> Subscription {
    let builder = client.subscribe(QUEUE).max_in_flight(in_flight).auto_extend(false);
    within("subscribing", builder.start()).await.unwrap()
}

async fn next(from: &mut Subscription) -> Delivery {
    within("a delivery", from.next()).await.unwrap().unwrap()
}

fn message(key: &str, body: &str) -> Message {
    Message { body: body.to_owned().into(), ordering_key: key.to_owned(), ..Message::default() }
}

fn text(delivery: &Delivery) -> &str {
    std::str::from_utf8(delivery.body()).unwrap()
}

async fn server() -> Server {
    let server = Server::start().await;
    server.run(&["queue", "create", QUEUE, "--ordering", "by-key", "--retry-initial", "0s"]).await.ok();
    server
}

async fn show_queue(server: &Server) -> Value {
    server.run(&["queue", "show", QUEUE, "--json"]).await.json().remove(0)
}

/// The acks of each key must be in order and without duplicates.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_key_keeps_its_order_while_consumers_die_and_the_server_is_killed() {
    let messages: usize = scaled(210, 420);
    let mut server = server().await;
    let client = server.client().await;
    let all = (0..messages).map(|n| message(&(n % KEYS).to_string(), &n.to_string())).collect();
    client.publish_all(QUEUE, all).await.unwrap();
    let acked = Acked::default();
    for round in 0_usize.. {
        if count(&acked).await == messages {
            break;
        }
        assert!(round < 500, "{} of {messages} were acked", count(&acked).await);
        let clients = [server.client().await, server.client().await, server.client().await];
        let workers = clients.map(|client| tokio::spawn(work(client, round, messages, Arc::clone(&acked))));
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
    for (key, acked) in acked.lock().await.iter() {
        let key: usize = key.parse().unwrap();
        assert_eq!(*acked, (key..messages).step_by(KEYS).collect::<Vec<_>>(), "of key {key}");
    }
}

async fn count(acked: &Acked) -> usize {
    acked.lock().await.values().map(Vec::len).sum()
}

/// Acks most of the messages it receives, then disconnects while holding the rest.
async fn work(client: Client, round: usize, messages: usize, acked: Acked) {
    let mut subscription = subscribe(&client, 9).await;
    for step in 0..40 {
        if count(&acked).await == messages {
            return;
        }
        let Ok(delivery) = tokio::time::timeout(Duration::from_millis(300), subscription.next()).await else {
            return;
        };
        let delivery = delivery.unwrap().unwrap();
        if (step + round) % 11 == 5 {
            // A nacked message is redelivered before the later ones of its key.
            let _ = delivery.nack_with(Nack::new()).await;
            continue;
        }
        let key = delivery.message().ordering_key.clone();
        let n = text(&delivery).parse().unwrap();
        // The lock serializes acks, so that they are recorded in commit order.
        let mut acked = acked.lock().await;
        if within("an ack", delivery.ack()).await.is_ok() {
            // Acking a message that another consumer has already acked also succeeds.
            let of_key = acked.entry(key).or_default();
            if !of_key.contains(&n) {
                of_key.push(n);
            }
        }
    }
}

/// Holds however large the blocked key's backlog is. The backlog survives a kill.
#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_key_does_not_block_other_keys() {
    const WAITING: usize = 20_000;
    let mut server = server().await;
    let client = server.client().await;
    for batch in 0..WAITING / 5000 {
        let waiting = (0..5000).map(|n| message("slow", &format!("{}", batch * 5000 + n))).collect();
        client.publish_all(QUEUE, waiting).await.unwrap();
    }
    client.publish(QUEUE, message("quick", "quick")).await.unwrap();
    client.publish(QUEUE, message("", "free")).await.unwrap();
    let mut slow = subscribe(&client, 1).await;
    let held = next(&mut slow).await;
    assert_eq!(text(&held), "0");
    let other = server.client().await;
    let mut quick = subscribe(&other, 10).await;
    let others = [next(&mut quick).await, next(&mut quick).await];
    assert_eq!(others.each_ref().map(text), ["quick", "free"]);
    for delivery in others {
        delivery.ack().await.unwrap();
    }
    let stats = show_queue(&server).await;
    assert_eq!((&stats["blocked"], &stats["leased"]), (&json!(WAITING - 1), &json!(1)));
    let blocked = server.run(&["peek", QUEUE, "--state", "blocked", "--count", "2", "--json"]).await.json();
    assert_eq!([&blocked[0]["body"], &blocked[1]["body"]], ["1", "2"]);
    server.kill().await;
    // Otherwise they would reconnect.
    drop((slow, quick));
    let server = server.restart().await;
    let client = server.client().await;
    let mut slow = subscribe(&client, 100).await;
    let acked: usize = scaled(20, 200);
    for n in 0..acked {
        let delivery = next(&mut slow).await;
        assert_eq!(text(&delivery), n.to_string());
        delivery.ack().await.unwrap();
    }
    drop(slow);
    eventually("nothing is held", async || (show_queue(&server).await["leased"] == 0).then_some(())).await;
    assert_eq!(server.run(&["queue", "purge", QUEUE, "--json"]).await.json()[0]["purged"], WAITING - acked);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_is_unblocked_when_its_head_is_dead_lettered() {
    let server = Server::start().await;
    server.run(&["queue", "create", "dead"]).await.ok();
    let create = ["queue", "create", QUEUE, "--ordering", "by-key", "--max-attempts", "2"];
    server.run(&[&create[..], &["--dead-letter-queue", "dead"]].concat()).await.ok();
    server.run(&["publish", QUEUE, "poison", "good", "--key", "k"]).await.ok();
    let client = server.client().await;
    let mut stream = subscribe(&client, 1).await;
    for _ in 0..2 {
        let poisoned = next(&mut stream).await;
        assert_eq!(text(&poisoned), "poison");
        poisoned.nack_with(Nack::new()).await.unwrap();
    }
    assert_eq!(text(&next(&mut stream).await), "good");
    let dead_letter = server.run(&["subscribe", "dead", "--count", "1", "--json"]).await.json().remove(0);
    assert_eq!((&dead_letter["body"], &dead_letter["ordering_key"]), (&json!("poison"), &json!("k")));
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_uses_of_ordering_keys_are_rejected() {
    let server = server().await;
    server.run(&["queue", "create", "plain"]).await.ok();
    let error = server.run(&["publish", "plain", "x", "--key", "k"]).await.error_line();
    assert!(error.contains("plain") && error.contains("BY_KEY"), "{error}");
    let error = server.run(&["publish", QUEUE, "x", "--priority", "3"]).await.error_line();
    assert!(error.contains("is ordered"), "{error}");
    let error = server.run(&["publish", QUEUE, "x", "--key", &"k".repeat(257)]).await.error_line();
    assert!(error.contains("257") && error.contains("256"), "{error}");
}
