//! Publishing and transactions. Single messages share calls through `coalescer`, and `publisher` batches an
//! ordered stream of them.
//!
//! Every Publish request carries a producer id and a sequence number, so the server stores its messages only
//! once, no matter how often the request is retried.

use tonic::Request;

use crate::{
    Client, Error, Message,
    coalescer::Destination,
    namespace::Named as _,
    producer::PendingRequest,
    proto::{self, publish_request::Target},
    retry::RetryPolicy,
    rpc::Rpc,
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
    /// Concurrent publishes to one queue share calls, without a delay for a lone one. Each keeps its own
    /// result, deadline and span.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, [`Error::InvalidArgument`] for an invalid message,
    /// [`Error::ResourceExhausted`] for a full queue, and those of any call.
    pub async fn publish(&self, queue: &str, message: impl Into<Message>) -> Result<u64, Error> {
        let mut message = proto::Message::from(message.into());
        let span = spans::start_send(queue, std::slice::from_mut(&mut message), false);
        let destination = Destination { target: Target::Queue(queue.to_owned()), routing_key: String::new() };
        let published = span.instrument(self.publish_one(destination, message)).await;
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
        let mut message = proto::Message::from(message.into());
        let span = spans::start_send(topic, std::slice::from_mut(&mut message), false);
        let destination =
            Destination { target: Target::Topic(topic.to_owned()), routing_key: routing_key.to_owned() };
        let published = span.instrument(self.publish_one(destination, message)).await;
        span.end(&published);
        Ok(published?.routed)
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
        let mut messages: Vec<proto::Message> = messages.into_iter().map(Into::into).collect();
        let span = spans::start_send(topic, &mut messages, true);
        let destination =
            Destination { target: Target::Topic(topic.to_owned()), routing_key: routing_key.to_owned() };
        let results = span.instrument(self.publish_request(&self.rpc, destination.request(messages))).await;
        span.end(&results);
        Ok(results?.into_iter().map(|result| result.routed).collect())
    }

    /// Atomically acks and publishes across the queues of one namespace. Returns one response per publish.
    ///
    /// Not cancel safe: if the future is dropped, the transaction may or may not have committed. The client
    /// sets the producer fields unless `request` has a `producer_id`, so a retry is applied once.
    ///
    /// # Errors
    /// [`Error::Aborted`] if a receipt is stale, and those of [`Client::publish`].
    pub async fn transact(
        &self,
        mut request: proto::TransactRequest,
    ) -> Result<Vec<proto::PublishResponse>, Error> {
        let _unconfirmed = self.unconfirmed.token();
        let pending = self.begin_request(&self.rpc, request.namespace()).await?;
        if request.producer_id.is_empty() {
            request.producer_id = pending.producer_id().to_owned();
            request.request_sequence = pending.sequence;
            request.first_unconfirmed_sequence = pending.first_unconfirmed;
        }
        let transact = |request: Request<_>| {
            let mut stub = self.rpc.queue_service();
            async move { stub.transact(request).await }
        };
        Ok(self
            .rpc
            .call_with_retries(RetryPolicy::PUBLISH, request, transact)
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
        let destination = Destination { target: Target::Queue(queue.to_owned()), routing_key: String::new() };
        let results = self.publish_request(&self.rpc, destination.request(messages)).await?;
        let published = |result: proto::PublishResult| Published {
            sequence: result.sequence,
            duplicate: result.duplicate,
        };
        Ok(results.into_iter().map(published).collect())
    }

    /// Makes a call of its own for `request`. Returns one result per message.
    pub(crate) async fn publish_request(
        &self,
        rpc: &Rpc,
        mut request: proto::PublishRequest,
    ) -> Result<Vec<proto::PublishResult>, Error> {
        let _unconfirmed = self.unconfirmed.token();
        let _pending = self.assign_sequence(rpc, &mut request).await?;
        send(rpc, RetryPolicy::PUBLISH, request).await.map_err(Error::with_storage_note)
    }

    /// Sets the fields by which the server recognizes a retry, which is possible until the result is dropped.
    pub(crate) async fn assign_sequence(
        &self,
        rpc: &Rpc,
        request: &mut proto::PublishRequest,
    ) -> Result<PendingRequest, Error> {
        let pending = self.begin_request(rpc, request.namespace()).await?;
        request.producer_id = pending.producer_id().to_owned();
        request.request_sequence = pending.sequence;
        request.first_unconfirmed_sequence = pending.first_unconfirmed;
        Ok(pending)
    }

    async fn begin_request(&self, rpc: &Rpc, namespace: &str) -> Result<PendingRequest, Error> {
        let producer = self.producers.of(namespace);
        tokio::time::timeout_at(rpc.deadline_at(), producer.begin_request()).await.map_err(|_| {
            Error::unprocessed("timed out waiting to publish: 10,000 earlier publishes are unconfirmed")
        })
    }
}

/// Sends a request that has its sequence number. Returns one result per message.
pub(crate) async fn send(
    rpc: &Rpc,
    policy: RetryPolicy,
    request: proto::PublishRequest,
) -> Result<Vec<proto::PublishResult>, Error> {
    let count = request.messages.len();
    let publish = |request: Request<_>| {
        let mut stub = rpc.queue_service();
        async move { stub.publish(request).await }
    };
    let results = rpc.call_with_retries(policy, request, publish).await?.results;
    if results.len() != count {
        return Err(Error::internal(
            "the server's response to a publish does not have one result per message",
        ));
    }
    Ok(results)
}
