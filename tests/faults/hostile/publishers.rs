//! Publishers that try to evict other callers' transaction results from the server's idempotency records.

use bbq_client::proto::publish_request::Target;
use bbq_client::proto::{self, QueueSettings};
use bbq_harness::Server;
use bbq_harness::bulk::{all, message, stats};

use super::{attack, tenant};

fn publish(queue: &str) -> proto::PublishRequest {
    let target = Some(Target::Queue(queue.to_owned()));
    proto::PublishRequest { target, messages: vec![message("x")], ..proto::PublishRequest::default() }
}

/// A transaction of a producer that confirms nothing.
fn transaction(request_sequence: u64, publishes: Vec<proto::PublishRequest>) -> proto::TransactRequest {
    proto::TransactRequest { publishes, producer_id: "p".to_owned(), request_sequence, ..Default::default() }
}

/// A payment is retried after another caller has made more transactions than the server can remember.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_callers_cannot_evict_the_result_of_a_transaction() {
    const TRANSACTIONS: usize = 260;
    const PUBLISHES: usize = 1000;
    attack("transactions of another caller", &[], async |server: &Server| {
        let (payer, _) = tenant(server, "payments").await;
        let pay = async || {
            let publishes = vec![publish("payments")];
            let request = transaction(1, publishes);
            payer.queues.clone().transact(request).await.unwrap().into_inner()
        };
        let paid = pay().await;

        let (greedy, _) = tenant(server, "greedy").await;
        server.client().await.create_queue("greedy-2", QueueSettings::default()).await.unwrap();
        // Alternate the queues, because consecutive messages for one queue share one record.
        let publishes: Vec<_> = (0..PUBLISHES).map(|n| publish(["greedy", "greedy-2"][n % 2])).collect();
        let transactions = (0..TRANSACTIONS).map(async |number| {
            let request = transaction(number as u64 + 1, publishes.clone());
            greedy.queues.clone().transact(request).await.unwrap();
        });
        all(8, transactions).await;

        assert_eq!(pay().await, paid);
        assert_eq!(stats(&payer, "payments").await.ready, 1, "the payment must be stored once");
    })
    .await;
}
