//! Publishing and transactions, one RPC per method call. For automatic batching, see `publisher`.
//!
//! Every Publish request carries a producer id and a sequence number, so the server stores its messages only
//! once, no matter how often the request is retried.

use tonic::Request;

use crate::{
    Client, Error, Message,
    proto::{self, publish_request::Target},
    retry::RetryPolicy,
    spans,
};

/// The result of publishing one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Published {
    /// The message's sequence number in its queue.
    pub sequence: u64,
    /// Whether the deduplication id matched an earlier message. `sequence` is then that message's.
    pub duplicate: bool,
}

impl Client {
    /// Publishes one message, waits until it is confirmed, and returns its sequence number in the queue.
    ///
    /// The call is retried until the deadline, and the message is stored only once. Not cancel safe: if the
    /// future is dropped, the message may or may not be published.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, [`Error::InvalidArgument`] for an invalid message,
    /// [`Error::ResourceExhausted`] for a full queue, and those of any call.
    pub async fn publish(&self, queue: &str, message: impl Into<Message>) -> Result<u64, Error> {
        let mut messages = vec![proto::Message::from(message.into())];
        let span = spans::start_send(queue, &mut messages, false);
        let published = span.instrument(self.publish_proto(queue, messages)).await;
        let published =
            published.and_then(|published| published.first().copied().ok_or_else(result_count_error));
        span.end_publish(published.as_ref().map(|published| published.sequence));
        Ok(published?.sequence)
    }

    /// Publishes messages atomically and in order, and returns one result for each. A call takes at most
    /// 10,000 messages, and at most the server's `limits.request_bytes`.
    ///
    /// Retries and cancellation work as in [`Client::publish`].
    ///
    /// # Errors
    /// Those of [`Client::publish`].
    pub async fn publish_all(&self, queue: &str, messages: Vec<Message>) -> Result<Vec<Published>, Error> {
        if messages.is_empty() {
            return Ok(Vec::new());
        }
        let mut messages: Vec<proto::Message> = messages.into_iter().map(Into::into).collect();
        let span = spans::start_send(queue, &mut messages, true);
        let published = span.instrument(self.publish_proto(queue, messages)).await;
        span.end(&published);
        published
    }

    /// Publishes one message to a topic. Returns each queue that it was routed to, with its sequence number
    /// there.
    ///
    /// Retries and cancellation work as in [`Client::publish`].
    ///
    /// # Errors
    /// Those of [`Client::publish`].
    pub async fn publish_to_topic(
        &self,
        topic: &str,
        routing_key: &str,
        message: impl Into<Message>,
    ) -> Result<Vec<proto::RoutedMessage>, Error> {
        let routed = self.publish_all_to_topic(topic, routing_key, vec![message.into()]).await?;
        routed.into_iter().next().ok_or_else(result_count_error)
    }

    /// Publishes messages with one routing key to a topic, atomically. For each message, returns the queues
    /// that it was routed to, with its sequence number there. That list is empty if no binding matches.
    ///
    /// Retries and cancellation work as in [`Client::publish`].
    ///
    /// # Errors
    /// Those of [`Client::publish`].
    pub async fn publish_all_to_topic(
        &self,
        topic: &str,
        routing_key: &str,
        messages: Vec<Message>,
    ) -> Result<Vec<Vec<proto::RoutedMessage>>, Error> {
        if messages.is_empty() {
            return Ok(Vec::new());
        }
        let count = messages.len();
        let mut messages: Vec<proto::Message> = messages.into_iter().map(Into::into).collect();
        let span = spans::start_send(topic, &mut messages, true);
        let request = proto::PublishRequest {
            target: Some(Target::Topic(topic.to_owned())),
            routing_key: routing_key.to_owned(),
            messages,
            ..Default::default()
        };
        let results = span.instrument(self.publish_request(request)).await;
        span.end(&results);
        let results = results?;
        if results.len() != count {
            return Err(result_count_error());
        }
        Ok(results.into_iter().map(|result| result.routed).collect())
    }

    /// Atomically acks and publishes across the queues of one namespace. Returns one response per publish.
    ///
    /// Not cancel safe: if the future is dropped, the transaction may or may not have committed. It is safe
    /// to repeat only with the same non-empty `transaction_id`.
    ///
    /// # Errors
    /// [`Error::Aborted`] if a receipt is stale, and those of [`Client::publish`].
    pub async fn transact(
        &self,
        request: proto::TransactRequest,
    ) -> Result<Vec<proto::PublishResponse>, Error> {
        let _unconfirmed = self.unconfirmed.token();
        let policy = if request.transaction_id.is_empty() {
            RetryPolicy::IfUnprocessed
        } else {
            RetryPolicy::TRANSACTION
        };
        let transact = |request: Request<_>| {
            let mut stub = self.rpc.queue_service();
            async move { stub.transact(request).await }
        };
        Ok(self
            .rpc
            .call_with_retries(policy, request, transact)
            .await
            .map_err(Error::with_storage_note)?
            .publishes)
    }

    /// Publishes messages that have already been converted to protobuf.
    pub(crate) async fn publish_proto(
        &self,
        queue: &str,
        messages: Vec<proto::Message>,
    ) -> Result<Vec<Published>, Error> {
        let count = messages.len();
        let request = proto::PublishRequest {
            target: Some(Target::Queue(queue.to_owned())),
            routing_key: String::new(),
            messages,
            ..Default::default()
        };
        let results = self.publish_request(request).await?;
        if results.len() != count {
            return Err(result_count_error());
        }
        let published = |result: proto::PublishResult| Published {
            sequence: result.sequence,
            duplicate: result.duplicate,
        };
        Ok(results.into_iter().map(published).collect())
    }

    async fn publish_request(
        &self,
        request: proto::PublishRequest,
    ) -> Result<Vec<proto::PublishResult>, Error> {
        let _unconfirmed = self.unconfirmed.token();
        let pending =
            tokio::time::timeout(self.rpc.deadline, self.producer.begin_request()).await.map_err(|_| {
                Error::unprocessed("timed out waiting to publish: 10,000 earlier publishes are unconfirmed")
            })?;
        let request = proto::PublishRequest {
            producer_id: self.producer.id().to_owned(),
            request_sequence: pending.sequence,
            first_unconfirmed_sequence: pending.first_unconfirmed,
            ..request
        };
        let publish = |request: Request<_>| {
            let mut stub = self.rpc.queue_service();
            async move { stub.publish(request).await }
        };
        Ok(self
            .rpc
            .call_with_retries(RetryPolicy::PUBLISH, request, publish)
            .await
            .map_err(Error::with_storage_note)?
            .results)
    }
}

fn result_count_error() -> Error {
    Error::internal("the server's response to a publish does not have one result per message")
}
