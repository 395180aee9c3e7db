//! Administration: queues, topics, tokens, message inspection and the cluster.
//!
//! Each method is a thin wrapper around one RPC of `AdminService` or `ClusterService`. A method whose future
//! was dropped may have taken effect; calling it again is safe unless its documentation says otherwise.

use std::collections::HashMap;
use std::time::Duration;

use crate::message::proto_duration;
use crate::proto::explain_delivery_request::Target;
use crate::rpc::{ResponseStream, admin_service, call};
use crate::{Client, Error, proto};

/// The responses of a server-streaming call. Dropping it cancels the call.
pub struct Responses<T> {
    stream: ResponseStream<T>,
    is_heartbeat: fn(&T) -> bool,
}

fn update_request(
    name: &str,
    settings: proto::QueueSettings,
    mask: Vec<String>,
) -> proto::UpdateQueueRequest {
    proto::UpdateQueueRequest {
        name: name.to_owned(),
        settings: Some(settings),
        update_mask: Some(prost_types::FieldMask { paths: mask }),
        ..Default::default()
    }
}

impl Client {
    /// Creates a queue. Succeeds if it already exists with the same settings.
    ///
    /// # Errors
    /// [`Error::AlreadyExists`] if it exists with different settings, and those of any call.
    pub async fn create_queue(
        &self,
        name: &str,
        settings: proto::QueueSettings,
    ) -> Result<proto::Queue, Error> {
        self.send_create_queue(name, settings, false).await
    }

    /// A dry run of [`Client::create_queue`]: returns the same result, but changes nothing.
    ///
    /// # Errors
    /// Those of [`Client::create_queue`].
    pub async fn check_create_queue(
        &self,
        name: &str,
        settings: proto::QueueSettings,
    ) -> Result<proto::Queue, Error> {
        self.send_create_queue(name, settings, true).await
    }

    async fn send_create_queue(
        &self,
        name: &str,
        settings: proto::QueueSettings,
        validate_only: bool,
    ) -> Result<proto::Queue, Error> {
        let name = name.to_owned();
        let settings = Some(settings);
        self.create_queue_from(proto::CreateQueueRequest {
            name,
            settings,
            validate_only,
            ..Default::default()
        })
        .await
    }

    /// Like [`Client::create_queue`], with every field of the request, such as `labels`.
    ///
    /// # Errors
    /// Those of [`Client::create_queue`].
    pub async fn create_queue_from(&self, request: proto::CreateQueueRequest) -> Result<proto::Queue, Error> {
        require_field(call!(self.rpc, admin_service, create_queue, request).await?.queue)
    }

    /// The server's version and limits, and the caller's identity.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn get_server(&self) -> Result<proto::GetServerResponse, Error> {
        call!(self.rpc, admin_service, get_server, proto::GetServerRequest {}).await
    }

    /// The address of the web page of the node that this client is connected to, and a code that logs in to it.
    ///
    /// # Errors
    /// If that node has no web page, and those of any call.
    pub async fn create_web_login(&self) -> Result<proto::CreateWebLoginResponse, Error> {
        call!(self.rpc, admin_service, create_web_login, proto::CreateWebLoginRequest {}).await
    }

    /// A queue's settings and statistics.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn get_queue(&self, name: &str) -> Result<proto::Queue, Error> {
        let request = proto::GetQueueRequest { name: name.to_owned() };
        require_field(call!(self.rpc, admin_service, get_queue, request).await?.queue)
    }

    /// One page of the queues whose name starts with `prefix`, sorted by name.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn list_queues(&self, prefix: &str, page: PageRequest) -> Result<Page<proto::Queue>, Error> {
        let request = proto::ListQueuesRequest {
            page_size: page.size,
            page_token: page.token,
            prefix: prefix.to_owned(),
        };
        let response = call!(self.rpc, admin_service, list_queues, request).await?;
        Ok(Page { items: response.queues, next_page_token: response.next_page_token })
    }

    /// All queues whose name starts with `prefix`, sorted by name. Fetches every page.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn all_queues(&self, prefix: &str) -> Result<Vec<proto::Queue>, Error> {
        collect_pages(|page| self.list_queues(prefix, page)).await
    }

    /// Changes the settings named in `mask`, such as `max_attempts`, to their values in `settings`.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn update_queue(
        &self,
        name: &str,
        settings: proto::QueueSettings,
        mask: Vec<String>,
    ) -> Result<proto::Queue, Error> {
        self.update_queue_from(update_request(name, settings, mask)).await
    }

    /// A dry run of [`Client::update_queue`]: returns the same result, but changes nothing.
    ///
    /// # Errors
    /// Those of [`Client::update_queue`].
    pub async fn check_update_queue(
        &self,
        name: &str,
        settings: proto::QueueSettings,
        mask: Vec<String>,
    ) -> Result<proto::Queue, Error> {
        let request =
            proto::UpdateQueueRequest { validate_only: true, ..update_request(name, settings, mask) };
        self.update_queue_from(request).await
    }

    /// A dry run of [`Client::update_queue`] that counts the messages and outcomes which the new settings would
    /// delete. A server of release 0.1.0 counts none.
    ///
    /// # Errors
    /// Those of [`Client::update_queue`].
    pub async fn side_effects(
        &self,
        name: &str,
        settings: proto::QueueSettings,
        mask: Vec<String>,
    ) -> Result<proto::SideEffects, Error> {
        let request =
            proto::UpdateQueueRequest { validate_only: true, ..update_request(name, settings, mask) };
        Ok(call!(self.rpc, admin_service, update_queue, request).await?.side_effects.unwrap_or_default())
    }

    /// Like [`Client::update_queue`], with every field of the request, such as `labels` and `remove_labels`.
    ///
    /// # Errors
    /// Those of [`Client::update_queue`].
    pub async fn update_queue_from(&self, request: proto::UpdateQueueRequest) -> Result<proto::Queue, Error> {
        require_field(call!(self.rpc, admin_service, update_queue, request).await?.queue)
    }

    /// Deletes a queue and its messages. Calling it again after a lost response returns [`Error::NotFound`].
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, [`Error::FailedPrecondition`] if a queue or a binding refers
    /// to it, and those of any call.
    pub async fn delete_queue(&self, name: &str) -> Result<(), Error> {
        let request = proto::DeleteQueueRequest { name: name.to_owned() };
        call!(self.rpc, admin_service, delete_queue, request).await.map(drop)
    }

    /// Deletes all messages that are not leased, and returns how many.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn purge_queue(&self, name: &str) -> Result<u64, Error> {
        let request = proto::PurgeQueueRequest { name: name.to_owned() };
        Ok(call!(self.rpc, admin_service, purge_queue, request).await?.purged)
    }

    /// One page of the messages in `state`, sorted by sequence, without leasing them.
    /// [`proto::MessageState::Unspecified`] matches every state.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn peek(
        &self,
        queue: &str,
        state: proto::MessageState,
        page: PageRequest,
    ) -> Result<Page<proto::PeekedMessage>, Error> {
        self.peek_matching(queue, proto::MessageSelector { state: state.into(), ..Default::default() }, page)
            .await
    }

    /// One page of the messages that match `selector`, sorted by sequence, without leasing them. An empty page
    /// is not necessarily the last.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn peek_matching(
        &self,
        queue: &str,
        selector: proto::MessageSelector,
        page: PageRequest,
    ) -> Result<Page<proto::PeekedMessage>, Error> {
        let request = proto::PeekMessagesRequest {
            queue: queue.to_owned(),
            selector: Some(selector),
            page_size: page.size,
            page_token: page.token,
        };
        let response = call!(self.rpc, admin_service, peek_messages, request).await?;
        Ok(Page { items: response.messages, next_page_token: response.next_page_token })
    }

    /// Counts the messages that match `selector` in one part of the queue. Add up the pages.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn count_messages(
        &self,
        queue: &str,
        selector: proto::MessageSelector,
        page_token: String,
    ) -> Result<proto::CountMessagesResponse, Error> {
        let request =
            proto::CountMessagesRequest { queue: queue.to_owned(), selector: Some(selector), page_token };
        call!(self.rpc, admin_service, count_messages, request).await
    }

    /// One page of the queue's leases, sorted by sequence, each with its consumer, start and deadline.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn leases(&self, queue: &str, page: PageRequest) -> Result<Page<proto::Lease>, Error> {
        let request = proto::ListLeasesRequest {
            queue: queue.to_owned(),
            page_size: page.size,
            page_token: page.token,
        };
        let response = call!(self.rpc, admin_service, list_leases, request).await?;
        Ok(Page { items: response.leases, next_page_token: response.next_page_token })
    }

    /// One page of the connected consumers of `queue`, including idle ones, sorted by queue. An empty `queue`
    /// means all that the caller may manage.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn list_consumers(
        &self,
        queue: &str,
        page: PageRequest,
    ) -> Result<Page<proto::Consumer>, Error> {
        let request = proto::ListConsumersRequest {
            queue: queue.to_owned(),
            page_size: page.size,
            page_token: page.token,
        };
        let response = call!(self.rpc, admin_service, list_consumers, request).await?;
        Ok(Page { items: response.consumers, next_page_token: response.next_page_token })
    }

    /// Like [`Client::list_consumers`], but fetches every page.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn all_consumers(&self, queue: &str) -> Result<Vec<proto::Consumer>, Error> {
        collect_pages(|page| self.list_consumers(queue, page)).await
    }

    /// Explains why a message is not being delivered, and what to do. A `sequence` of 0 means the whole
    /// queue.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn explain_delivery(
        &self,
        queue: &str,
        sequence: u64,
    ) -> Result<proto::ExplainDeliveryResponse, Error> {
        let target = Some(Target::Queue(queue.to_owned()));
        let request = proto::ExplainDeliveryRequest { target, sequence, ..Default::default() };
        call!(self.rpc, admin_service, explain_delivery, request).await
    }

    /// Explains where `topic` would route a message with this routing key and these attributes (at most 16,
    /// and 4 KiB in total), or why no binding matches. It publishes nothing.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a topic, and those of any call.
    pub async fn explain_routing(
        &self,
        topic: &str,
        routing_key: &str,
        attributes: HashMap<String, String>,
    ) -> Result<proto::ExplainDeliveryResponse, Error> {
        let request = proto::ExplainDeliveryRequest {
            target: Some(Target::Topic(topic.to_owned())),
            routing_key: routing_key.to_owned(),
            attributes,
            ..Default::default()
        };
        call!(self.rpc, admin_service, explain_delivery, request).await
    }

    /// Deletes one page of the selected messages, in any state.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn delete_messages(
        &self,
        request: proto::DeleteMessagesRequest,
    ) -> Result<proto::DeleteMessagesResponse, Error> {
        call!(self.rpc, admin_service, delete_messages, request).await
    }

    /// Makes one page of the selected messages ready now, if they are scheduled or retrying.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn promote_messages(
        &self,
        request: proto::PromoteMessagesRequest,
    ) -> Result<proto::PromoteMessagesResponse, Error> {
        call!(self.rpc, admin_service, promote_messages, request).await
    }

    /// Moves one page of the selected messages to their source queues or a target. The request names
    /// the queue that holds them, or else their source as both `queue` and `selector.source_queue`.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn redrive_messages(
        &self,
        request: proto::RedriveMessagesRequest,
    ) -> Result<proto::RedriveMessagesResponse, Error> {
        call!(self.rpc, admin_service, redrive_messages, request).await
    }

    /// Creates a topic. Succeeds if it already exists.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn create_topic(&self, name: &str) -> Result<proto::Topic, Error> {
        let request = proto::CreateTopicRequest { name: name.to_owned() };
        require_field(call!(self.rpc, admin_service, create_topic, request).await?.topic)
    }

    /// Sets whether a topic confirms and discards the messages that match no binding. By default it refuses them.
    ///
    /// # Errors
    /// [`Error::NotFound`] if the topic does not exist.
    pub async fn update_topic(&self, name: &str, discard_unroutable: bool) -> Result<proto::Topic, Error> {
        let request =
            proto::UpdateTopicRequest { name: name.to_owned(), discard_unroutable: Some(discard_unroutable) };
        require_field(call!(self.rpc, admin_service, update_topic, request).await?.topic)
    }

    /// One page of topics with their bindings, sorted by name.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn list_topics(&self, page: PageRequest) -> Result<Page<proto::Topic>, Error> {
        let request = proto::ListTopicsRequest { page_size: page.size, page_token: page.token };
        let response = call!(self.rpc, admin_service, list_topics, request).await?;
        Ok(Page { items: response.topics, next_page_token: response.next_page_token })
    }

    /// All topics, sorted by name. Fetches every page.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn all_topics(&self) -> Result<Vec<proto::Topic>, Error> {
        collect_pages(|page| self.list_topics(page)).await
    }

    /// Deletes a topic and its bindings.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a topic, and those of any call.
    pub async fn delete_topic(&self, name: &str) -> Result<(), Error> {
        let request = proto::DeleteTopicRequest { name: name.to_owned() };
        call!(self.rpc, admin_service, delete_topic, request).await.map(drop)
    }

    /// Binds a queue to a topic, so that it receives the matching messages.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a topic or queue, and those of any call.
    pub async fn create_binding(&self, topic: &str, binding: proto::Binding) -> Result<(), Error> {
        let request = proto::CreateBindingRequest { topic: topic.to_owned(), binding: Some(binding) };
        call!(self.rpc, admin_service, create_binding, request).await.map(drop)
    }

    /// Deletes a binding. `binding` must equal the one that was created.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a binding, and those of any call.
    pub async fn delete_binding(&self, topic: &str, binding: proto::Binding) -> Result<(), Error> {
        let request = proto::DeleteBindingRequest { topic: topic.to_owned(), binding: Some(binding) };
        call!(self.rpc, admin_service, delete_binding, request).await.map(drop)
    }

    /// The activity of `queue` in the last hour, in intervals of 10 s. An empty `queue` means the sum of all
    /// that the caller may access. The history begins again after a restart or a change of leader.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn stats_history(&self, queue: &str) -> Result<proto::GetStatsHistoryResponse, Error> {
        let request = proto::GetStatsHistoryRequest { queue: queue.to_owned() };
        call!(self.rpc, admin_service, get_stats_history, request).await
    }

    /// Streams the depth, rates, ages and consumers of the selected queues, at an interval of 100 ms to 1 h.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn watch_stats(
        &self,
        request: proto::WatchStatsRequest,
    ) -> Result<Responses<proto::WatchStatsResponse>, Error> {
        let open = |route, request| async move { admin_service(route).watch_stats(request).await };
        Ok(Responses {
            stream: self.rpc.open_stream(request, open).await?,
            is_heartbeat: |report| report.sampled_at.is_none(),
        })
    }

    /// Streams a consistent backup of the server's data, in chunks.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn backup(&self) -> Result<Responses<proto::BackupResponse>, Error> {
        let open = |route, request| async move { admin_service(route).backup(request).await };
        Ok(Responses {
            stream: self.rpc.open_stream(proto::BackupRequest {}, open).await?,
            is_heartbeat: |_| false,
        })
    }
}

impl<T> Responses<T> {
    /// The next response, skipping heartbeats; `None` at the end of the stream.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// The error that ended the call early.
    pub async fn next(&mut self) -> Result<Option<T>, Error> {
        loop {
            match self.stream.next().await? {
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

pub(crate) fn require_field<T>(field: Option<T>) -> Result<T, Error> {
    field.ok_or_else(|| Error::internal("the server's response lacks a required field"))
}

/// The server's maximum page size.
const PAGE_SIZE_MAX: u32 = 1_000;

/// A page of a listing.
#[derive(Clone, Debug, PartialEq)]
pub struct Page<T> {
    /// The items of this page.
    pub items: Vec<T>,
    /// The token for the next page. It is empty on the last page.
    pub next_page_token: String,
}

/// Selects a page of a listing. The default is the first page, of the server's default size.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PageRequest {
    /// The maximum number of items, up to 1,000; 0 for the server's default.
    pub size: u32,
    /// The previous page's `next_page_token`; empty for the first page.
    pub token: String,
}

/// Fetches every page of a listing.
pub(crate) async fn collect_pages<T, F>(fetch_page: impl Fn(PageRequest) -> F) -> Result<Vec<T>, Error>
where
    F: Future<Output = Result<Page<T>, Error>>,
{
    let mut items = Vec::new();
    let mut token = String::new();
    loop {
        let page = fetch_page(PageRequest { size: PAGE_SIZE_MAX, token }).await?;
        items.extend(page.items);
        if page.next_page_token.is_empty() {
            return Ok(items);
        }
        token = page.next_page_token;
    }
}

impl Client {
    /// Creates a bearer token, and returns it with its secret, which cannot be retrieved later. Without
    /// `time_to_live`, it lasts as long as the server allows. Not safe to repeat: each call creates a token.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn create_token(
        &self,
        name: &str,
        grants: Vec<proto::Grant>,
        time_to_live: Option<Duration>,
    ) -> Result<(proto::Token, String), Error> {
        self.send_create_token("", name, grants, time_to_live).await
    }

    /// Creates a token without a secret, for clients whose certificate has this SPIFFE ID or DNS name.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn create_token_for(
        &self,
        certificate_name: &str,
        name: &str,
        grants: Vec<proto::Grant>,
        time_to_live: Option<Duration>,
    ) -> Result<proto::Token, Error> {
        Ok(self.send_create_token(certificate_name, name, grants, time_to_live).await?.0)
    }

    /// Creates a replacement for the token `id`, and returns it with its secret. The old token expires after
    /// `overlap`.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn rotate_token(&self, id: &str, overlap: Duration) -> Result<(proto::Token, String), Error> {
        let request = proto::RotateTokenRequest { id: id.to_owned(), overlap: Some(proto_duration(overlap)) };
        let response = self.rotate_token_from(request).await?;
        Ok((require_field(response.token)?, response.secret))
    }

    /// Creates any kind of token, including an access key for the SQS endpoint.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn create_token_from(
        &self,
        request: proto::CreateTokenRequest,
    ) -> Result<proto::CreateTokenResponse, Error> {
        call!(self.rpc, admin_service, create_token, request).await
    }

    /// Like [`Client::rotate_token`], and also returns the new `access_key_id` of an SQS key.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn rotate_token_from(
        &self,
        request: proto::RotateTokenRequest,
    ) -> Result<proto::RotateTokenResponse, Error> {
        call!(self.rpc, admin_service, rotate_token, request).await
    }

    async fn send_create_token(
        &self,
        certificate_name: &str,
        name: &str,
        grants: Vec<proto::Grant>,
        time_to_live: Option<Duration>,
    ) -> Result<(proto::Token, String), Error> {
        let request = proto::CreateTokenRequest {
            certificate_name: certificate_name.to_owned(),
            name: name.to_owned(),
            grants,
            time_to_live: time_to_live.map(proto_duration),
            ..Default::default()
        };
        let response = self.create_token_from(request).await?;
        Ok((require_field(response.token)?, response.secret))
    }

    /// One page of tokens, without their secrets, sorted by id.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn list_tokens(&self, page: PageRequest) -> Result<Page<proto::Token>, Error> {
        let request = proto::ListTokensRequest { page_size: page.size, page_token: page.token };
        let response = call!(self.rpc, admin_service, list_tokens, request).await?;
        Ok(Page { items: response.tokens, next_page_token: response.next_page_token })
    }

    /// All tokens, without their secrets, sorted by id. Fetches every page.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn all_tokens(&self) -> Result<Vec<proto::Token>, Error> {
        collect_pages(|page| self.list_tokens(page)).await
    }

    /// Revokes a token immediately. Calling it again after a lost response returns [`Error::NotFound`].
    ///
    /// Returns the schedules that the token has last created or changed, which keep publishing.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a token, and those of any call.
    pub async fn revoke_token(&self, id: &str) -> Result<Vec<String>, Error> {
        let request = proto::RevokeTokenRequest { id: id.to_owned() };
        call!(self.rpc, admin_service, revoke_token, request).await.map(|response| response.schedules)
    }
}

impl Client {
    /// The state of the cluster and its nodes. A standalone server reports no nodes.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn cluster(&self) -> Result<proto::GetClusterResponse, Error> {
        call!(self.rpc, cluster_service, get_cluster, proto::GetClusterRequest {}).await
    }

    /// Transfers leadership to `node`. With 0, the leader chooses its successor.
    ///
    /// # Errors
    /// [`Error::NotFound`] if there is no such node, and those of any call.
    pub async fn transfer_leader(&self, node: u64) -> Result<(), Error> {
        call!(self.rpc, cluster_service, transfer_leader, proto::TransferLeaderRequest { node_id: node })
            .await
            .map(drop)
    }

    /// Removes a node from the cluster permanently.
    ///
    /// # Errors
    /// [`Error::NotFound`] if there is no such node, and those of any call.
    pub async fn remove_node(&self, node: u64) -> Result<(), Error> {
        call!(self.rpc, cluster_service, remove_node, proto::RemoveNodeRequest { node_id: node })
            .await
            .map(drop)
    }

    /// Raises the cluster version now to the highest that all nodes allow, and returns it. This rules out a rollback.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] if a node holds the version back, and those of any call.
    pub async fn finalize_upgrade(&self) -> Result<u32, Error> {
        let response =
            call!(self.rpc, cluster_service, finalize_upgrade, proto::FinalizeUpgradeRequest {}).await?;
        Ok(response.cluster_version)
    }

    /// Begins to replace the server's certificate authority, and returns the new root certificate as PEM.
    /// Clients may trust either root until [`Self::finish_ca_rotation`].
    ///
    /// # Errors
    /// Those of any call.
    pub async fn begin_ca_rotation(&self) -> Result<String, Error> {
        let request = proto::RotateCaRequest { finish: false };
        call!(self.rpc, cluster_service, rotate_ca, request).await.map(|response| response.ca)
    }

    /// Drops the old certificate authority. Clients that trust only its root can no longer connect.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] if no rotation is in progress, and those of any call.
    pub async fn finish_ca_rotation(&self) -> Result<(), Error> {
        call!(self.rpc, cluster_service, rotate_ca, proto::RotateCaRequest { finish: true }).await.map(drop)
    }
}
