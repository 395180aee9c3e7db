//! Publishing, one call at a time.
//!
//! It decides nothing but the shape of the calls: batching is the publisher's.

use tonic::Request;

use crate::{
    Client, Error, Message,
    proto::{self, publish_request::Target},
    retry::Repeat,
    spans,
};

/// The result of publishing one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Published {
    /// The message's number in its queue.
    pub sequence: u64,
    /// A message with the same deduplication id was there before; `sequence` is its number.
    pub duplicate: bool,
}

impl Client {
    /// Publishes one message and returns its number in the queue once it is confirmed.
    ///
    /// It is tried again until the deadline, and stored once however often that is. Not cancel safe: a dropped call may or may not have
    /// published.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, [`Error::InvalidArgument`] for a message that breaks a limit,
    /// [`Error::ResourceExhausted`] for a full queue, and those of any call.
    pub async fn publish(&self, queue: &str, message: impl Into<Message>) -> Result<u64, Error> {
        let mut messages = vec![proto::Message::from(message.into())];
        let span = spans::send(queue, &mut messages, false);
        let published = span.around(self.publish_wire(queue, messages)).await;
        let published = published.and_then(|published| published.first().copied().ok_or_else(wrong_count));
        span.confirm(&published);
        Ok(published?.sequence)
    }

    /// Publishes messages, all or none, in order: at most 10,000, and what fits the server's `limits.request_bytes`.
    ///
    /// Tried again and not cancel safe, like [`Client::publish`].
    ///
    /// # Errors
    /// Those of [`Client::publish`].
    pub async fn publish_all(&self, queue: &str, messages: Vec<Message>) -> Result<Vec<Published>, Error> {
        if messages.is_empty() {
            return Ok(Vec::new());
        }
        let mut messages: Vec<proto::Message> = messages.into_iter().map(Into::into).collect();
        let span = spans::send(queue, &mut messages, true);
        let published = span.around(self.publish_wire(queue, messages)).await;
        span.end(&published);
        published
    }

    /// Publishes one message to a topic; returns the queues that took it, with its number in each.
    ///
    /// Tried again and not cancel safe, like [`Client::publish`].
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
        routed.into_iter().next().ok_or_else(wrong_count)
    }

    /// Publishes messages with one routing key to a topic, all or none: for each the queues that took it, with its number
    /// in each. None at all if no binding matches.
    ///
    /// Tried again and not cancel safe, like [`Client::publish`].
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
        let span = spans::send(topic, &mut messages, true);
        let request = proto::PublishRequest {
            target: Some(Target::Topic(topic.to_owned())),
            routing_key: routing_key.to_owned(),
            messages,
            ..Default::default()
        };
        let results = span.around(self.publish_request(request)).await;
        span.end(&results);
        let results = results?;
        if results.len() != count {
            return Err(wrong_count());
        }
        Ok(results.into_iter().map(|result| result.routed).collect())
    }

    /// Settles and publishes over several queues of one namespace, both or neither.
    ///
    /// Not cancel safe: a dropped call may or may not have committed. Safe to repeat with the same `transaction_id`,
    /// and not without one.
    ///
    /// # Errors
    /// [`Error::Aborted`] if a receipt is stale, and those of [`Client::publish`].
    pub async fn transact(
        &self,
        request: proto::TransactRequest,
    ) -> Result<Vec<proto::PublishResponse>, Error> {
        let repeat =
            if request.transaction_id.is_empty() { Repeat::Unprocessed } else { Repeat::TRANSACTION };
        let transact = |request: Request<_>| {
            let mut calls = self.queue_service();
            async move { calls.transact(request).await }
        };
        Ok(self.repeated(repeat, request, transact).await.map_err(Error::told_whether_stored)?.publishes)
    }

    /// Publishes messages that are in their wire form already.
    pub(crate) async fn publish_wire(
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
            return Err(wrong_count());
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
        // By its number the server knows a call again, however often it comes.
        let call = tokio::time::timeout(self.deadline(), self.producer.begin()).await.map_err(|_| {
            Error::unprocessed(
                "10,000 publishes wait for an answer, and this one waited too long for its turn",
            )
        })?;
        let request = proto::PublishRequest {
            producer_id: self.producer.id().to_owned(),
            request_sequence: call.number,
            first_unconfirmed_sequence: call.first_open,
            ..request
        };
        let publish = |request: Request<_>| {
            let mut calls = self.queue_service();
            async move { calls.publish(request).await }
        };
        Ok(self
            .repeated(Repeat::PUBLISH, request, publish)
            .await
            .map_err(Error::told_whether_stored)?
            .results)
    }
}

fn wrong_count() -> Error {
    Error::internal("the server's answer to a publish does not have one result for each message")
}
