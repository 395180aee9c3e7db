//! Managing queues and topics.

use bbq_types::{QueueName, QueueSettings, TopicName};

use super::Handle;
use crate::leader::calls::error::BrokerError;
use crate::leader::calls::request::{
    NamedBinding, Page, Patch, QueueView, Request, RunMode, TopicRequest, TopicView, Window,
};

impl Handle {
    /// Makes a queue. Safe to repeat.
    ///
    /// # Errors
    /// If there is one with other settings, or the broker has stopped.
    pub async fn create(&self, queue: QueueName, settings: QueueSettings) -> Result<QueueView, BrokerError> {
        self.try_create(queue, settings, RunMode::Real).await
    }

    /// Makes a queue, or only says what that would come to.
    ///
    /// # Errors
    /// Those of [`create`](Self::create).
    pub async fn try_create(
        &self,
        queue: QueueName,
        settings: QueueSettings,
        run: RunMode,
    ) -> Result<QueueView, BrokerError> {
        self.ask(|reply| Request::Create { queue, settings, run, reply }).await
    }

    /// Changes some settings of a queue. Safe to repeat.
    ///
    /// # Errors
    /// If there is no such queue, it can't have these settings, or the broker has stopped.
    pub async fn update(&self, queue: QueueName, patch: Patch) -> Result<QueueView, BrokerError> {
        self.try_update(queue, patch, RunMode::Real).await
    }

    /// Changes some settings of a queue, or only says what that would come to.
    ///
    /// # Errors
    /// Those of [`update`](Self::update).
    pub async fn try_update(
        &self,
        queue: QueueName,
        patch: Patch,
        run: RunMode,
    ) -> Result<QueueView, BrokerError> {
        self.ask(|reply| Request::Update { queue, patch, run, reply }).await
    }

    /// Makes a topic, or shows the one that is there. Safe to repeat.
    ///
    /// # Errors
    /// If the broker has stopped.
    pub async fn create_topic(&self, topic: TopicName) -> Result<TopicView, BrokerError> {
        self.ask(|reply| Request::Topic(TopicRequest::Create { topic, reply })).await
    }

    /// Removes a topic and its bindings.
    ///
    /// # Errors
    /// If there is no such topic, or the broker has stopped.
    pub async fn delete_topic(&self, topic: TopicName) -> Result<(), BrokerError> {
        self.ask(|reply| Request::Topic(TopicRequest::Delete { topic, reply })).await
    }

    /// Lets a queue take what a topic gets. Safe to repeat.
    ///
    /// # Errors
    /// If there is no such topic or queue, the topic has too many bindings, or the broker has stopped.
    pub async fn bind(&self, topic: TopicName, binding: NamedBinding) -> Result<(), BrokerError> {
        self.ask(|reply| Request::Topic(TopicRequest::Bind { topic, binding, reply })).await
    }

    /// Takes a binding back.
    ///
    /// # Errors
    /// If there is no such topic, queue or binding, or the broker has stopped.
    pub async fn unbind(&self, topic: TopicName, binding: NamedBinding) -> Result<(), BrokerError> {
        self.ask(|reply| Request::Topic(TopicRequest::Unbind { topic, binding, reply })).await
    }

    /// Lists topics by name.
    ///
    /// # Errors
    /// If the broker has stopped.
    pub async fn topics(&self, window: Window<String>) -> Result<Page<TopicView, TopicName>, BrokerError> {
        self.ask(|reply| Request::Topic(TopicRequest::List { window, reply })).await
    }
}
