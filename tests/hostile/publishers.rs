//! Publishers that use up what others need to be remembered.

use bbq_client::proto::publish_request::Target;
use bbq_client::proto::{self, QueueSettings};

use super::{attack, stranger};
use crate::support::Server;
use crate::support::bulk::{all, message, stats};

fn publish(queue: &str) -> proto::PublishRequest {
    let target = Some(Target::Queue(queue.to_owned()));
    proto::PublishRequest { target, messages: vec![message("x")], ..proto::PublishRequest::default() }
}

/// A payment got no answer and is made again, after others have made more transactions than the server remembers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_of_strangers_make_nobody_pay_twice() {
    const TRANSACTIONS: usize = 260;
    const PUBLISHES: usize = 1000;
    attack("transactions of strangers", &[], async |server: &Server| {
        let (payer, _) = stranger(server, "payments").await;
        let pay = async || {
            let publishes = vec![publish("payments")];
            let transaction_id = "payment 1".to_owned();
            let request = proto::TransactRequest { publishes, transaction_id, ..Default::default() };
            payer.queues.clone().transact(request).await.unwrap().into_inner()
        };
        let paid = pay().await;

        let (greedy, _) = stranger(server, "greedy").await;
        server.client().await.create_queue("greedy-2", QueueSettings::default()).await.unwrap();
        // Messages that go to one queue in a row are remembered as one.
        let publishes: Vec<_> = (0..PUBLISHES).map(|n| publish(["greedy", "greedy-2"][n % 2])).collect();
        let transactions = (0..TRANSACTIONS).map(async |number| {
            let (publishes, transaction_id) = (publishes.clone(), number.to_string());
            let request = proto::TransactRequest { publishes, transaction_id, ..Default::default() };
            greedy.queues.clone().transact(request).await.unwrap();
        });
        all(8, transactions).await;

        assert_eq!(pay().await, paid);
        assert_eq!(stats(&payer, "payments").await.ready, 1, "it is paid once");
    })
    .await;
}
