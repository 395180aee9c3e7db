//! The control plane: queues, topics, and a look inside.
//!
//! It decides nothing but the shape of the calls. Every one of them is cancel safe in that a dropped call can be made
//! again, and safe to repeat unless it says otherwise.

mod page;
mod tokens;

use page::all;
pub use page::{Page, PageRequest};
use tonic::Streaming;

use crate::{Client, Error, client::call, proto};

/// Answers as they come.
///
/// Dropping it cancels the call at once.
pub struct Responses<T> {
    stream: Streaming<T>,
    is_heartbeat: fn(&T) -> bool,
}

impl Client {
    /// Makes a queue. One that is there with the same settings is a success.
    ///
    /// # Errors
    /// [`Error::AlreadyExists`] if it is there with other settings, and those of any call.
    pub async fn create_queue(
        &self,
        name: &str,
        settings: proto::QueueSettings,
    ) -> Result<proto::Queue, Error> {
        self.try_create_queue(name, settings, false).await
    }

    /// Answers as [`Client::create_queue`] would now. It changes nothing.
    ///
    /// # Errors
    /// Those of [`Client::create_queue`].
    pub async fn check_create_queue(
        &self,
        name: &str,
        settings: proto::QueueSettings,
    ) -> Result<proto::Queue, Error> {
        self.try_create_queue(name, settings, true).await
    }

    async fn try_create_queue(
        &self,
        name: &str,
        settings: proto::QueueSettings,
        validate_only: bool,
    ) -> Result<proto::Queue, Error> {
        let request =
            proto::CreateQueueRequest { name: name.to_owned(), settings: Some(settings), validate_only };
        whole(call!(self, admin_service, create_queue, request).await?.queue)
    }

    /// The server's version and limits, and the caller's identity.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn get_server(&self) -> Result<proto::GetServerResponse, Error> {
        call!(self, admin_service, get_server, proto::GetServerRequest {}).await
    }

    /// A queue's settings and what is in it.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn get_queue(&self, name: &str) -> Result<proto::Queue, Error> {
        let request = proto::GetQueueRequest { name: name.to_owned() };
        whole(call!(self, admin_service, get_queue, request).await?.queue)
    }

    /// A page of the queues whose name begins with `prefix`, by name.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn list_queues(&self, prefix: &str, page: PageRequest) -> Result<Page<proto::Queue>, Error> {
        let request = proto::ListQueuesRequest {
            page_size: page.size,
            page_token: page.token,
            prefix: prefix.to_owned(),
        };
        let response = call!(self, admin_service, list_queues, request).await?;
        Ok(Page { items: response.queues, next_page_token: response.next_page_token })
    }

    /// All queues whose name begins with `prefix`, by name.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn all_queues(&self, prefix: &str) -> Result<Vec<proto::Queue>, Error> {
        all(|page| self.list_queues(prefix, page)).await
    }

    /// Changes the settings that `mask` names (`max_attempts`, for example) of a queue in use.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn update_queue(
        &self,
        name: &str,
        settings: proto::QueueSettings,
        mask: Vec<String>,
    ) -> Result<proto::Queue, Error> {
        self.try_update_queue(name, settings, mask, false).await
    }

    /// Answers as [`Client::update_queue`] would now. It changes nothing.
    ///
    /// # Errors
    /// Those of [`Client::update_queue`].
    pub async fn check_update_queue(
        &self,
        name: &str,
        settings: proto::QueueSettings,
        mask: Vec<String>,
    ) -> Result<proto::Queue, Error> {
        self.try_update_queue(name, settings, mask, true).await
    }

    async fn try_update_queue(
        &self,
        name: &str,
        settings: proto::QueueSettings,
        mask: Vec<String>,
        validate_only: bool,
    ) -> Result<proto::Queue, Error> {
        let request = proto::UpdateQueueRequest {
            name: name.to_owned(),
            settings: Some(settings),
            update_mask: Some(prost_types::FieldMask { paths: mask }),
            validate_only,
        };
        whole(call!(self, admin_service, update_queue, request).await?.queue)
    }

    /// Removes a queue and all that is in it. Repeated after an answer was lost, it ends with [`Error::NotFound`].
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, [`Error::FailedPrecondition`] if another queue or a binding names it,
    /// and those of any call.
    pub async fn delete_queue(&self, name: &str) -> Result<(), Error> {
        let request = proto::DeleteQueueRequest { name: name.to_owned() };
        call!(self, admin_service, delete_queue, request).await.map(drop)
    }

    /// Removes all messages that nobody holds, and says how many.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn purge_queue(&self, name: &str) -> Result<u64, Error> {
        let request = proto::PurgeQueueRequest { name: name.to_owned() };
        Ok(call!(self, admin_service, purge_queue, request).await?.purged)
    }

    /// A page of messages, by sequence, in one state or, with [`proto::MessageState::Unspecified`], in any. Changes
    /// nothing.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn peek(
        &self,
        queue: &str,
        state: proto::MessageState,
        page: PageRequest,
    ) -> Result<Page<proto::PeekedMessage>, Error> {
        self.peek_matching(queue, proto::MessageFilter { state: state.into(), ..Default::default() }, page)
            .await
    }

    /// A page of messages that match a filter, by sequence. It may be empty and not be the last. Changes nothing.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn peek_matching(
        &self,
        queue: &str,
        filter: proto::MessageFilter,
        page: PageRequest,
    ) -> Result<Page<proto::PeekedMessage>, Error> {
        let request = proto::PeekMessagesRequest {
            queue: queue.to_owned(),
            state: filter.state,
            page_size: page.size,
            page_token: page.token,
            attributes: filter.attributes,
        };
        let response = call!(self, admin_service, peek_messages, request).await?;
        Ok(Page { items: response.messages, next_page_token: response.next_page_token })
    }

    /// A page of leases, by sequence: who holds what, since when, until when.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn leases(&self, queue: &str, page: PageRequest) -> Result<Page<proto::Lease>, Error> {
        let request = proto::ListLeasesRequest {
            queue: queue.to_owned(),
            page_size: page.size,
            page_token: page.token,
        };
        let response = call!(self, admin_service, list_leases, request).await?;
        Ok(Page { items: response.leases, next_page_token: response.next_page_token })
    }

    /// Says why a message is not delivered and what to do; 0 asks about the queue as a whole.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn explain_delivery(
        &self,
        queue: &str,
        sequence: u64,
    ) -> Result<proto::ExplainDeliveryResponse, Error> {
        let request = proto::ExplainDeliveryRequest { queue: queue.to_owned(), sequence };
        call!(self, admin_service, explain_delivery, request).await
    }

    /// Deletes messages in any state, by number or by filter.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn delete_messages(
        &self,
        request: proto::DeleteMessagesRequest,
    ) -> Result<proto::DeleteMessagesResponse, Error> {
        call!(self, admin_service, delete_messages, request).await
    }

    /// Makes delayed messages ready now, by number or by filter.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn promote_messages(
        &self,
        request: proto::PromoteMessagesRequest,
    ) -> Result<proto::PromoteMessagesResponse, Error> {
        call!(self, admin_service, promote_messages, request).await
    }

    /// Moves dead-lettered messages back to where they came from; answers with progress. Not safe to repeat with
    /// `max_messages` set: it would move so many more.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn redrive(
        &self,
        request: proto::RedriveMessagesRequest,
    ) -> Result<Responses<proto::RedriveMessagesResponse>, Error> {
        let mut calls = self.admin_service();
        Ok(Responses { stream: self.open(calls.redrive_messages(request)).await?, is_heartbeat: |_| false })
    }

    /// Makes a topic. One that is there already is a success.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn create_topic(&self, name: &str) -> Result<proto::Topic, Error> {
        let request = proto::CreateTopicRequest { name: name.to_owned() };
        whole(call!(self, admin_service, create_topic, request).await?.topic)
    }

    /// A page of topics with their bindings, by name.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn list_topics(&self, page: PageRequest) -> Result<Page<proto::Topic>, Error> {
        let request = proto::ListTopicsRequest { page_size: page.size, page_token: page.token };
        let response = call!(self, admin_service, list_topics, request).await?;
        Ok(Page { items: response.topics, next_page_token: response.next_page_token })
    }

    /// All topics, by name.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn all_topics(&self) -> Result<Vec<proto::Topic>, Error> {
        all(|page| self.list_topics(page)).await
    }

    /// Removes a topic and its bindings.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a topic, and those of any call.
    pub async fn delete_topic(&self, name: &str) -> Result<(), Error> {
        let request = proto::DeleteTopicRequest { name: name.to_owned() };
        call!(self, admin_service, delete_topic, request).await.map(drop)
    }

    /// Lets a queue take what a topic gets.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a topic or queue, and those of any call.
    pub async fn create_binding(&self, topic: &str, binding: proto::Binding) -> Result<(), Error> {
        let request = proto::CreateBindingRequest { topic: topic.to_owned(), binding: Some(binding) };
        call!(self, admin_service, create_binding, request).await.map(drop)
    }

    /// Takes a binding back, exactly as it was bound.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a binding, and those of any call.
    pub async fn delete_binding(&self, topic: &str, binding: proto::Binding) -> Result<(), Error> {
        let request = proto::DeleteBindingRequest { topic: topic.to_owned(), binding: Some(binding) };
        call!(self, admin_service, delete_binding, request).await.map(drop)
    }

    /// Depths, rates, ages and consumers of one queue, of those with a prefix, or of all, at an interval of 100 ms to 1 h.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn watch_stats(
        &self,
        request: proto::WatchStatsRequest,
    ) -> Result<Responses<proto::WatchStatsResponse>, Error> {
        let mut calls = self.admin_service();
        Ok(Responses {
            stream: self.open(calls.watch_stats(request)).await?,
            is_heartbeat: |report| report.at.is_none(),
        })
    }

    /// A consistent copy of everything, piece by piece.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn backup(&self) -> Result<Responses<proto::BackupResponse>, Error> {
        let mut calls = self.admin_service();
        Ok(Responses {
            stream: self.open(calls.backup(proto::BackupRequest {})).await?,
            is_heartbeat: |_| false,
        })
    }
}

impl<T> Responses<T> {
    /// The next answer; none at the end.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// The error that ended the call early.
    pub async fn next(&mut self) -> Result<Option<T>, Error> {
        loop {
            match self.stream.message().await? {
                Some(response) if (self.is_heartbeat)(&response) => {}
                response => return Ok(response),
            }
        }
    }
}

impl<T> std::fmt::Debug for Responses<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Responses").finish_non_exhaustive()
    }
}

fn whole<T>(part: Option<T>) -> Result<T, Error> {
    part.ok_or_else(|| Error::internal("the server's answer lacks what was asked for"))
}
