//! Publishing and transactions. Single messages share calls through `batcher`, and `producer` numbers the
//! requests, so that the server stores their messages only once, however often they are retried.

use crate::batcher::Destination;
use crate::{Client, Error, Message, proto};

/// The result of publishing one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Published {
    /// The message's sequence number in its queue.
    pub sequence: u64,
    /// Whether nothing was stored, because an unfinished message has the same id, or an earlier one had the
    /// same deduplication id. `sequence` is then that message's.
    pub duplicate: bool,
}

impl Published {
    pub(crate) fn of(result: &proto::PublishResult) -> Self {
        Self { sequence: result.sequence, duplicate: result.duplicate }
    }
}

impl Client {
    /// Publishes one message, waits until it is confirmed, and returns its sequence number and whether it was a
    /// duplicate.
    ///
    /// The call is retried until the deadline, and the message is stored only once. Not cancel safe: if the
    /// future is dropped, the message may or may not be published.
    ///
    /// Concurrent publishes to one queue share calls. A lone one is sent at once, and others wait at most
    /// 2 ms, or for an earlier call with their ordering key or id. Each keeps its own result, deadline and
    /// span.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, [`Error::InvalidArgument`] for an invalid message,
    /// [`Error::ResourceExhausted`] for a full queue, and those of any call.
    pub async fn publish(&self, queue: &str, message: impl Into<Message>) -> Result<Published, Error> {
        let mut message = proto::Message::from(message.into());
        let span = self.rpc.tracing.start_send(queue, std::slice::from_mut(&mut message), false);
        let published = self.publish_batched(Destination::queue(queue), message).await;
        span.end_publish(published.as_ref().map(|published| published.sequence));
        Ok(Published::of(&published?))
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
        let span = self.rpc.tracing.start_send(queue, &mut messages, true);
        let mut request = Destination::queue(queue).request(messages);
        let results = span.instrument(self.producers.publish(&self.rpc, &mut request)).await;
        span.end(&results);
        Ok(results?.iter().map(Published::of).collect())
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
        let mut message = proto::Message::from(message.into());
        let span = self.rpc.tracing.start_send(topic, std::slice::from_mut(&mut message), false);
        let published = self.publish_batched(Destination::topic(topic, routing_key), message).await;
        span.end(&published);
        Ok(published?.routed)
    }

    /// Publishes messages with one routing key to a topic, atomically. For each message, returns the queues
    /// that it was routed to, with its sequence number there. That list is empty if the topic discards it.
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
        let results = self.publish_to_topic_with_results(topic, routing_key, messages).await?;
        Ok(results.into_iter().map(|result| result.routed).collect())
    }

    /// Like [`Client::publish_all_to_topic`], but each result also says whether the message was a `duplicate`.
    ///
    /// # Errors
    /// Those of [`Client::publish`].
    pub async fn publish_to_topic_with_results(
        &self,
        topic: &str,
        routing_key: &str,
        messages: Vec<Message>,
    ) -> Result<Vec<proto::PublishResult>, Error> {
        if messages.is_empty() {
            return Ok(Vec::new());
        }
        let mut messages: Vec<proto::Message> = messages.into_iter().map(Into::into).collect();
        let span = self.rpc.tracing.start_send(topic, &mut messages, true);
        let mut request = Destination::topic(topic, routing_key).request(messages);
        let results = span.instrument(self.producers.publish(&self.rpc, &mut request)).await;
        span.end(&results);
        results
    }

    /// Atomically acks and publishes across the queues of one namespace. Returns one response per publish.
    ///
    /// Not cancel safe: if the future is dropped, the transaction may or may not have committed. The client
    /// sets the producer fields unless `request` has a `producer_id`, so its retries are applied once.
    ///
    /// # Errors
    /// [`Error::Aborted`] if a receipt is stale, and those of [`Client::publish`].
    pub async fn transact(
        &self,
        request: proto::TransactRequest,
    ) -> Result<Vec<proto::PublishResponse>, Error> {
        self.producers.transact(&self.rpc, request).await
    }

    async fn publish_batched(
        &self,
        destination: Destination,
        message: proto::Message,
    ) -> Result<proto::PublishResult, Error> {
        self.batchers.publish(&self.rpc, &self.producers, destination, message).await
    }
}
