//! A small amount of work on a cluster, with a record of what was confirmed.
//!
//! Unlike `workload`, nothing is in flight between two calls, so the cluster's state is known exactly.

use std::collections::BTreeMap;
use std::time::Duration;

use bbq_client::proto::{Grant, MessageState, Permission, QueueSettings};
use bbq_client::{Client, Error, Message, PageRequest, Profile};
use rand::RngExt as _;

use super::Cluster;
use crate::eventually;

const QUEUE: &str = "ledger";
/// Forty such messages make a checkpoint write a blob file.
const BODY_BYTES: usize = 1024;

/// The messages and tokens that a cluster has confirmed.
#[derive(Clone, Default)]
pub struct Ledger {
    /// The bodies of the messages that are not acked, by sequence. Random, so that they are not compressed.
    messages: BTreeMap<u64, Vec<u8>>,
    /// The id and the secret of each valid token.
    tokens: Vec<(String, String)>,
    revoked_secrets: Vec<String>,
}

impl Ledger {
    /// Creates the queue.
    pub async fn new(cluster: &Cluster) -> Self {
        let client = cluster.admin();
        eventually("the queue is created", async || {
            let created = client.create_queue(QUEUE, QueueSettings::default()).await;
            matches!(created, Ok(_) | Err(Error::AlreadyExists(_))).then_some(())
        })
        .await;
        Self::default()
    }

    /// Publishes `calls` batches of `count` messages.
    pub async fn publish(&mut self, client: &Client, calls: usize, count: usize) {
        for _ in 0..calls {
            let body = || {
                let mut body = vec![0_u8; BODY_BYTES];
                rand::rng().fill(&mut body[..]);
                body
            };
            let bodies: Vec<_> = std::iter::repeat_with(body).take(count).collect();
            let messages = bodies.iter().cloned().map(Message::new).collect();
            let published = client.publish_all(QUEUE, messages).await.unwrap();
            self.messages.extend(published.iter().map(|it| it.sequence).zip(bodies));
        }
    }

    /// Receives and acks up to `count` messages.
    pub async fn ack(&mut self, client: &Client, count: u32) {
        let lease = Some(Duration::from_secs(600));
        let deliveries = client.receive(QUEUE, count, Duration::from_secs(20), lease).await.unwrap();
        let receipts: Vec<_> = deliveries.iter().map(|delivery| delivery.receipt().to_owned()).collect();
        assert!(!receipts.is_empty() && client.ack(QUEUE, &receipts).await.unwrap().is_empty());
        for delivery in deliveries {
            self.messages.remove(&delivery.sequence()).expect("the message was not acked before");
        }
    }

    /// Revokes the previous token, if any, and creates another.
    pub async fn replace_token(&mut self, client: &Client) {
        if let Some((id, secret)) = self.tokens.pop() {
            client.revoke_token(&id).await.unwrap();
            self.revoked_secrets.push(secret);
        }
        let grant = Grant { permission: Permission::Admin.into(), queue_pattern: "*".to_owned() };
        let name = format!("ledger-{}", self.revoked_secrets.len());
        let (token, secret) = client.create_token(&name, vec![grant], None).await.unwrap();
        self.tokens.push((token.id, secret));
    }

    /// The bodies of the messages that are not acked, by sequence.
    pub fn messages(&self) -> &BTreeMap<u64, Vec<u8>> {
        &self.messages
    }

    /// A part of the newest message's body, to find it on disk.
    pub fn newest_body(&self) -> &[u8] {
        &self.messages.last_key_value().expect("there is a message").1[100..132]
    }

    /// Waits until a finished checkpoint of the node at `index` has the newest body in a blob file.
    pub async fn until_checkpointed(&mut self, cluster: &Cluster, index: usize) {
        const CHECKPOINTS: &str = "bbq_checkpoints_total";
        let bodies = cluster.data(index).join("bodies");
        eventually("a blob file has the body", async || super::files::find(&bodies, self.newest_body()))
            .await;
        // Wait for the end of the checkpoint that wrote the file, or of a later one.
        let checkpoints = cluster.node(index).metric(CHECKPOINTS).await.unwrap_or(0.0);
        self.replace_token(&cluster.client()).await;
        cluster.until_metric(index, CHECKPOINTS, |count| count > checkpoints).await;
    }

    /// Asserts that the cluster holds exactly what it confirmed. Waits for a leader.
    pub async fn assert_holds(&self, cluster: &Cluster) {
        eventually("the messages can be read", async || self.compare(&cluster.profile).await.ok()).await;
    }

    /// Makes a node the leader, and asserts that it holds exactly what the cluster confirmed.
    ///
    /// A node that finds damage only by reading steps down, so this starts over until the node still leads at
    /// the end. It must never give a wrong answer meanwhile.
    pub async fn assert_holds_on(&self, cluster: &Cluster, index: usize) {
        let client = cluster.admin();
        let profile = cluster.profile_of(index);
        eventually(&format!("node index {index} leads and serves all messages"), async || {
            let node_id = cluster.find(&client.cluster().await.ok()?, index)?.id;
            if client.transfer_leader(node_id).await.is_err() {
                // The node cannot lead yet. Polling without a pause would slow down its repair.
                tokio::time::sleep(Duration::from_millis(100)).await;
                return None;
            }
            let repairs = async || cluster.node(index).metric(super::REPAIRS).await;
            let before = repairs().await;
            self.compare(&profile).await.ok()?;
            (cluster.leader().await == index && repairs().await == before).then_some(())
        })
        .await;
    }

    /// Panics on a wrong answer. Returns an error if there is no answer.
    async fn compare(&self, profile: &Profile) -> Result<(), Error> {
        let client = Client::connect_lazily(profile)?;
        let mut found = BTreeMap::new();
        let mut token = String::new();
        loop {
            let page = client.peek(QUEUE, MessageState::Unspecified, PageRequest { size: 1000, token }).await;
            assert!(!matches!(page, Err(Error::NotFound(_) | Error::Unauthenticated(_))), "{:?}", page.err());
            let page = page?;
            found.extend(page.items.into_iter().map(|it| (it.sequence, it.message.unwrap().body.to_vec())));
            token = page.next_page_token;
            if token.is_empty() {
                break;
            }
        }
        let lost: Vec<_> = self.messages.keys().filter(|sequence| !found.contains_key(sequence)).collect();
        assert!(lost.is_empty(), "confirmed messages are lost: {lost:?}");
        let back: Vec<_> = found.keys().filter(|sequence| !self.messages.contains_key(sequence)).collect();
        assert!(back.is_empty(), "acked messages are back: {back:?}");
        assert!(found == self.messages, "a body has changed");

        let is_accepted = async |secret: &String| {
            let client = Client::connect_lazily(&Profile { token: Some(secret.clone()), ..profile.clone() })?;
            match client.get_queue(QUEUE).await {
                Err(Error::Unauthenticated(_)) => Ok(false),
                outcome => outcome.map(|_| true),
            }
        };
        for (_, secret) in &self.tokens {
            assert!(is_accepted(secret).await?, "a token is lost");
        }
        for secret in &self.revoked_secrets {
            assert!(!is_accepted(secret).await?, "a revoked token is valid again");
        }
        Ok(())
    }
}
