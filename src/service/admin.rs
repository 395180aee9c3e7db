//! The control plane.

use std::pin::Pin;

use bbq_types::{QueueName, WallTime};
use futures_util::Stream;
use tonic::{Request, Response, Status};

use super::access::{Caller, Permission, SEE};
use super::check::{PAGE, PAGE_MAX};
use super::heartbeat::Heartbeats;
use super::proto::admin_service_server::AdminService;
use super::selection::{Filter, Selection};
use super::token_calls::blocking;
use super::update::run;
use super::{Services, check, proto, queue_settings, time, topics, wire};
use crate::broker::{BrokerError, Window};

/// A stream of answers.
pub(super) type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
const PEEK_PAGE: u32 = 10;
/// How many queues one look at the broker lists.
const LIST_STEP: usize = 1000;
impl Services {
    async fn list(
        &self,
        caller: &Caller,
        request: proto::ListQueuesRequest,
    ) -> Result<proto::ListQueuesResponse, Status> {
        let count = check::bounded("page_size", request.page_size, PAGE, PAGE_MAX)?;
        if !request.page_token.is_empty() {
            check::queue_name("page_token", &request.page_token)?;
        }
        let count = usize::try_from(count).unwrap_or(1);
        // The token names a queue that was shown, never one that may not be seen. The page begins behind it.
        let first = if request.page_token.is_empty() { String::new() } else { request.page_token + "\0" };
        let mut queues: Vec<proto::Queue> = Vec::new();
        for names in caller.visible(&request.prefix) {
            let mut from = Some(first.clone());
            while let Some(next) = from {
                let window = Window { from: next, count: LIST_STEP };
                let page = self.broker.list(window, names.beginning().to_owned()).await?;
                for view in page.items.iter().filter(|view| names.contain(view.record.name.as_str())) {
                    if queues.len() == count {
                        let next_page_token =
                            queues.last().map(|queue| queue.name.clone()).unwrap_or_default();
                        return Ok(proto::ListQueuesResponse { queues, next_page_token });
                    }
                    queues.push(wire::queue(view, self.broker.clock()));
                }
                from = page.next.filter(|next| names.contain(next.as_str())).map(|next| next.to_string());
            }
        }
        Ok(proto::ListQueuesResponse { queues, next_page_token: String::new() })
    }

    /// A queue with the time of its oldest message that was never delivered.
    async fn show(&self, name: QueueName) -> Result<proto::Queue, Status> {
        let view = self.broker.show(name.clone()).await?;
        let oldest = self.oldest(name).await?;
        let mut queue = wire::queue(&view, self.broker.clock());
        if let Some(stats) = &mut queue.stats {
            stats.oldest_published_at = oldest.map(time::timestamp);
        }
        Ok(queue)
    }

    /// When the first message that was never leased was published; it may have to be read from disk.
    pub(super) async fn oldest(&self, name: QueueName) -> Result<Option<WallTime>, BrokerError> {
        let oldest = self.broker.oldest(name).await?;
        Ok(oldest.map(|at| self.broker.clock().wall(at)))
    }

    async fn peek(
        &self,
        queue: QueueName,
        request: proto::PeekMessagesRequest,
    ) -> Result<proto::PeekMessagesResponse, Status> {
        let filter = Filter::new("", request.state, request.attributes)?;
        let window = check::window(&request.page_token, request.page_size, PEEK_PAGE)?;
        let page = self.matching(&queue, &filter, window).await?;
        let clock = self.broker.clock();
        Ok(proto::PeekMessagesResponse {
            messages: page.items.into_iter().map(|item| wire::peeked(item, clock)).collect(),
            next_page_token: wire::token_of(page.next),
        })
    }
}

#[tonic::async_trait]
impl AdminService for Services {
    async fn get_server(
        &self,
        request: Request<proto::GetServerRequest>,
    ) -> Result<Response<proto::GetServerResponse>, Status> {
        let caller = Caller::of(&request)?;
        Ok(Response::new(proto::GetServerResponse {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            limits: Some(self.limits.shown()),
            token_name: caller.authority.name().to_owned(),
            grants: caller.authority.grants().into_iter().map(wire::grant).collect(),
        }))
    }

    async fn create_queue(
        &self,
        request: Request<proto::CreateQueueRequest>,
    ) -> Result<Response<proto::CreateQueueResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        let proto::CreateQueueRequest { name, settings, validate_only } = request.into_inner();
        let name = check::queue_name("name", &name)?;
        caller.may(&[Permission::Manage], &name)?;
        let settings = queue_settings::whole(&name, settings)?;
        caller.may_dead_letter_to(&settings)?;
        let made = services.broker.try_create(name, settings, run(&caller, validate_only)).await;
        let view = made.map_err(|error| caller.told(error))?;
        Ok(Response::new(proto::CreateQueueResponse { queue: Some(wire::queue(&view, self.broker.clock())) }))
    }

    async fn get_queue(
        &self,
        request: Request<proto::GetQueueRequest>,
    ) -> Result<Response<proto::GetQueueResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        let name = check::queue_name("name", &request.into_inner().name)?;
        caller.may(&SEE, &name)?;
        Ok(Response::new(proto::GetQueueResponse { queue: Some(services.show(name).await?) }))
    }

    async fn list_queues(
        &self,
        request: Request<proto::ListQueuesRequest>,
    ) -> Result<Response<proto::ListQueuesResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        services.list(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn delete_queue(
        &self,
        request: Request<proto::DeleteQueueRequest>,
    ) -> Result<Response<proto::DeleteQueueResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        let name = check::queue_name("name", &request.into_inner().name)?;
        caller.may(&[Permission::Manage], &name)?;
        services.broker.delete(name).await.map_err(|error| caller.told(error))?;
        Ok(Response::new(proto::DeleteQueueResponse {}))
    }

    async fn purge_queue(
        &self,
        request: Request<proto::PurgeQueueRequest>,
    ) -> Result<Response<proto::PurgeQueueResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        let name = check::queue_name("name", &request.into_inner().name)?;
        caller.may(&[Permission::Manage], &name)?;
        let purged = services.broker.purge(name).await?;
        Ok(Response::new(proto::PurgeQueueResponse { purged }))
    }

    async fn peek_messages(
        &self,
        request: Request<proto::PeekMessagesRequest>,
    ) -> Result<Response<proto::PeekMessagesResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        let request = request.into_inner();
        let queue = check::queue_name("queue", &request.queue)?;
        caller.may(&[Permission::Manage], &queue)?;
        services.read(&caller, services.peek(queue, request)).await
    }

    async fn list_leases(
        &self,
        request: Request<proto::ListLeasesRequest>,
    ) -> Result<Response<proto::ListLeasesResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        let request = request.into_inner();
        let queue = check::queue_name("queue", &request.queue)?;
        caller.may(&[Permission::Manage], &queue)?;
        let page = services
            .broker
            .leases(queue, check::window(&request.page_token, request.page_size, PAGE)?)
            .await?;
        let clock = self.broker.clock();
        Ok(Response::new(proto::ListLeasesResponse {
            leases: page.items.into_iter().map(|item| wire::lease(item, clock)).collect(),
            next_page_token: wire::token_of(page.next),
        }))
    }

    async fn explain_delivery(
        &self,
        request: Request<proto::ExplainDeliveryRequest>,
    ) -> Result<Response<proto::ExplainDeliveryResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        let proto::ExplainDeliveryRequest { queue, sequence } = request.into_inner();
        let queue = check::queue_name("queue", &queue)?;
        caller.may(&[Permission::Manage], &queue)?;
        services.read(&caller, services.explain(queue, sequence)).await
    }

    async fn delete_messages(
        &self,
        request: Request<proto::DeleteMessagesRequest>,
    ) -> Result<Response<proto::DeleteMessagesResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        let proto::DeleteMessagesRequest { queue, sequences, filter, page_token } = request.into_inner();
        let queue = check::queue_name("queue", &queue)?;
        caller.may(&[Permission::Manage], &queue)?;
        let selection = Selection { sequences, filter, page_token };
        services.read(&caller, services.delete_some(queue, selection)).await
    }

    async fn promote_messages(
        &self,
        request: Request<proto::PromoteMessagesRequest>,
    ) -> Result<Response<proto::PromoteMessagesResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        let proto::PromoteMessagesRequest { queue, sequences, filter, page_token } = request.into_inner();
        let queue = check::queue_name("queue", &queue)?;
        caller.may(&[Permission::Manage], &queue)?;
        let selection = Selection { sequences, filter, page_token };
        services.read(&caller, services.bring_some_forward(queue, selection)).await
    }

    async fn create_token(
        &self,
        request: Request<proto::CreateTokenRequest>,
    ) -> Result<Response<proto::CreateTokenResponse>, Status> {
        let caller = Caller::of(&request)?;
        caller.administers(&request.get_ref().name)?;
        self.make_token(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn list_tokens(
        &self,
        request: Request<proto::ListTokensRequest>,
    ) -> Result<Response<proto::ListTokensResponse>, Status> {
        Caller::of(&request)?.administers("")?;
        self.tokens(request.get_ref()).map(Response::new)
    }

    async fn rotate_token(
        &self,
        request: Request<proto::RotateTokenRequest>,
    ) -> Result<Response<proto::RotateTokenResponse>, Status> {
        let caller = Caller::of(&request)?;
        caller.administers(&request.get_ref().id)?;
        self.replace_token(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn revoke_token(
        &self,
        request: Request<proto::RevokeTokenRequest>,
    ) -> Result<Response<proto::RevokeTokenResponse>, Status> {
        Caller::of(&request)?.administers(&request.get_ref().id)?;
        let (tokens, id) = (self.tokens.clone(), request.into_inner().id);
        blocking(move || tokens.revoke(&id)).await??;
        Ok(Response::new(proto::RevokeTokenResponse {}))
    }

    async fn update_queue(
        &self,
        request: Request<proto::UpdateQueueRequest>,
    ) -> Result<Response<proto::UpdateQueueResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        services.change_queue(&caller, request.into_inner()).await.map(Response::new)
    }

    type RedriveMessagesStream = Answers<proto::RedriveMessagesResponse>;

    async fn redrive_messages(
        &self,
        request: Request<proto::RedriveMessagesRequest>,
    ) -> Result<Response<Self::RedriveMessagesStream>, Status> {
        let (services, caller) = self.enter(&request)?;
        services.redrive(caller, request.into_inner()).await.map(Response::new)
    }

    async fn create_topic(
        &self,
        request: Request<proto::CreateTopicRequest>,
    ) -> Result<Response<proto::CreateTopicResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        services.read(&caller, services.make_topic(&caller, &request.into_inner())).await
    }

    async fn list_topics(
        &self,
        request: Request<proto::ListTopicsRequest>,
    ) -> Result<Response<proto::ListTopicsResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        services.read(&caller, services.topics(&caller, request.into_inner())).await
    }

    async fn delete_topic(
        &self,
        request: Request<proto::DeleteTopicRequest>,
    ) -> Result<Response<proto::DeleteTopicResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        services.remove_topic(&caller, &request.into_inner()).await.map(Response::new)
    }

    async fn create_binding(
        &self,
        request: Request<proto::CreateBindingRequest>,
    ) -> Result<Response<proto::CreateBindingResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        let proto::CreateBindingRequest { topic, binding } = request.into_inner();
        let (topic, binding) = topics::binding(&caller, &topic, binding)?;
        services.broker.bind(topic, binding).await?;
        Ok(Response::new(proto::CreateBindingResponse {}))
    }

    async fn delete_binding(
        &self,
        request: Request<proto::DeleteBindingRequest>,
    ) -> Result<Response<proto::DeleteBindingResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        let proto::DeleteBindingRequest { topic, binding } = request.into_inner();
        let (topic, binding) = topics::binding(&caller, &topic, binding)?;
        services.broker.unbind(topic, binding).await?;
        Ok(Response::new(proto::DeleteBindingResponse {}))
    }

    type WatchStatsStream = Answers<proto::WatchStatsResponse>;

    async fn watch_stats(
        &self,
        request: Request<proto::WatchStatsRequest>,
    ) -> Result<Response<Self::WatchStatsStream>, Status> {
        let (services, caller) = self.enter(&request)?;
        let reports = services.watch(caller, request.into_inner()).await?;
        Ok(Response::new(Box::pin(Heartbeats::new(reports, services.limits.stream_heartbeat_ms))))
    }

    type BackupStream = Answers<proto::BackupResponse>;

    async fn backup(
        &self,
        request: Request<proto::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        Caller::of(&request)?.administers("")?;
        Ok(Response::new(Box::pin(self.back_up().await?)))
    }
}
