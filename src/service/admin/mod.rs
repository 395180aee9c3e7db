//! `AdminService`, the control plane.
//!
//! Each handler validates the name, authorizes the caller, and then calls the broker. Short handlers are
//! implemented here; larger features (queue settings, topics, tokens, redrive, statistics, backups) have their own
//! files.

mod backlogs;
pub(super) mod backup;
mod error_summary;
mod explain;
mod failures;
mod holds;
mod messages;
mod overview;
mod queue_settings;
mod queues;
mod redrive;
mod schedules;
mod selection;
mod side_effects;
mod tokens;
mod topics;
mod watch;

use bbq_broker::{BrokerError, PageRequest, QueueView, RunMode, Waiting};
use bbq_types::{QueueName, QueueRecord, Sequence, WallTime};
use tokens::{grant_to_proto, permissions_where};
use tonic::{Request, Response, Status};

use super::caller::{Caller, Permission, VIEW_PERMISSIONS, allows};
use super::proto::explain_delivery_request::Target;
use super::response::{KeepAlive, ResponseStream};
use super::services::LIST_PAGE_BYTES;
use super::status::InvalidField;
use super::stubs::admin_service_server::AdminService;
use super::validate::{self, PAGE_BYTES_MAX, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX};
use super::{Services, audit, proto, wire};

/// The number of queues fetched per broker request while listing.
const LIST_BATCH_SIZE: usize = 1000;
/// The size of the labels at which a page of queues ends.
const PAGE_LABEL_BYTES: usize = 1 << 20;

impl Services {
    async fn list_visible_queues(
        &self,
        caller: &Caller,
        request: proto::ListQueuesRequest,
    ) -> Result<proto::ListQueuesResponse, Status> {
        let page_size = validate::bounded("page_size", request.page_size, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX)?;
        if !request.page_token.is_empty() {
            validate::queue_name("page_token", &request.page_token)?;
        }
        let page_size = usize::try_from(page_size).unwrap_or(1);
        // Resume after the page token. The token is the last name of the previous page, rather than the first
        // of the next, so it never reveals a queue that the caller may not see.
        let first_name =
            if request.page_token.is_empty() { String::new() } else { request.page_token + "\0" };
        let mut queues: Vec<proto::Queue> = Vec::new();
        let mut label_bytes = 0;
        for range in caller.visible_ranges(&request.prefix) {
            let mut from = Some(first_name.clone());
            while let Some(next) = from {
                let page_request = PageRequest { from: next, count: LIST_BATCH_SIZE };
                let page = self.broker.list(page_request, range.prefix().to_owned()).await?;
                let is_visible = |view: &&QueueView| {
                    let QueueRecord { name, origin, .. } = &view.record;
                    range.contains(name.as_str()) && caller.can_see_queue(name, *origin)
                };
                for view in page.items.iter().filter(is_visible) {
                    if queues.len() == page_size || label_bytes >= PAGE_LABEL_BYTES {
                        let next_page_token = queues.last().map_or_default(|queue| queue.name.clone());
                        return Ok(proto::ListQueuesResponse { queues, next_page_token });
                    }
                    label_bytes += view.record.labels.bytes();
                    queues.push(queue_settings::queue_to_proto(view, self.broker.clock()));
                }
                from = page.next.filter(|next| range.contains(next.as_str())).map(|next| next.to_string());
            }
        }
        Ok(proto::ListQueuesResponse { queues, next_page_token: String::new() })
    }

    /// Returns a queue, including `oldest_published_at`.
    async fn describe_queue(
        &self,
        caller: &Caller,
        name: QueueName,
    ) -> Result<proto::GetQueueResponse, Status> {
        let view = self.broker.show(name.clone()).await?;
        let permissions = permissions_where(|it| allows(&caller.identity, &[it], &name, view.record.origin));
        let oldest = self.oldest_publish_time(name).await?;
        let mut queue = queue_settings::queue_to_proto(&view, self.broker.clock());
        if let Some(stats) = &mut queue.stats {
            stats.oldest_published_at = oldest.map(wire::timestamp);
        }
        Ok(proto::GetQueueResponse { queue: Some(queue), permissions })
    }

    /// The publish time of the oldest waiting message. May read from disk.
    pub(super) async fn oldest_publish_time(&self, name: QueueName) -> Result<Option<WallTime>, BrokerError> {
        let oldest = match self.broker.oldest(name, Waiting::All).await {
            // An operator needs the rest of the answer most of all then.
            Err(BrokerError::ReadFailed) => None,
            oldest => oldest?,
        };
        Ok(oldest.map(|at| self.broker.clock().wall(at)))
    }

    /// Completes `leases`, which are in sequence order, as far as one page of their messages goes.
    async fn add_ids_and_kinds(
        &self,
        caller: &Caller,
        queue: QueueName,
        leases: &mut [proto::Lease],
    ) -> Result<(), Status> {
        if leases.is_empty() {
            return Ok(());
        }
        let _permit = self.read_permit(caller)?;
        let sequences = leases.iter().map(|lease| Sequence(lease.sequence)).collect();
        for peeked in self.broker.find(queue, sequences, PAGE_BYTES_MAX).await?.items {
            if let Ok(index) = leases.binary_search_by_key(&peeked.message.sequence.0, |lease| lease.sequence)
            {
                (leases[index].id, leases[index].kind) = peeked.message.content.id_and_kind();
            }
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl AdminService for Services {
    async fn get_server(
        &self,
        request: Request<proto::GetServerRequest>,
    ) -> Result<Response<proto::GetServerResponse>, Status> {
        let caller = Caller::from_request(&request)?;
        Ok(Response::new(proto::GetServerResponse {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            limits: Some(self.limits.to_proto()),
            token_name: caller.identity.name.clone(),
            grants: caller.identity.grants.iter().map(grant_to_proto).collect(),
            permissions: permissions_where(|permission| caller.identity.allows_on_any_queue(permission)),
        }))
    }

    async fn create_queue(
        &self,
        request: Request<proto::CreateQueueRequest>,
    ) -> Result<Response<proto::CreateQueueResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        let queue = services.add_queue(&caller, request.into_inner()).await?;
        Ok(Response::new(proto::CreateQueueResponse { queue: Some(queue) }))
    }

    async fn get_queue(
        &self,
        request: Request<proto::GetQueueRequest>,
    ) -> Result<Response<proto::GetQueueResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        let name = validate::queue_name("name", &request.into_inner().name)?;
        services.authorize(&caller, &VIEW_PERMISSIONS, &name)?;
        services.describe_queue(&caller, name).await.map(Response::new)
    }

    async fn list_queues(
        &self,
        request: Request<proto::ListQueuesRequest>,
    ) -> Result<Response<proto::ListQueuesResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        services
            .page(&caller, LIST_PAGE_BYTES, services.list_visible_queues(&caller, request.into_inner()))
            .await
    }

    async fn delete_queue(
        &self,
        request: Request<proto::DeleteQueueRequest>,
    ) -> Result<Response<proto::DeleteQueueResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        let name = validate::queue_name("name", &request.into_inner().name)?;
        services.authorize(&caller, &[Permission::Manage], &name)?;
        let deleted = services.broker.delete(name).await.map_err(|error| caller.redact(error))?;
        caller.audit.set_result(&format!("messages deleted: {deleted}"));
        Ok(Response::new(proto::DeleteQueueResponse {}))
    }

    async fn purge_queue(
        &self,
        request: Request<proto::PurgeQueueRequest>,
    ) -> Result<Response<proto::PurgeQueueResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        let name = validate::queue_name("name", &request.into_inner().name)?;
        services.authorize(&caller, &[Permission::Manage], &name)?;
        let purged = services.broker.purge(name).await?;
        caller.audit.set_result(&format!("messages deleted: {purged}"));
        Ok(Response::new(proto::PurgeQueueResponse { purged }))
    }

    async fn peek_messages(
        &self,
        request: Request<proto::PeekMessagesRequest>,
    ) -> Result<Response<proto::PeekMessagesResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        self.large_page(&caller, services.peek_selected(&caller, request.into_inner())).await
    }

    async fn count_messages(
        &self,
        request: Request<proto::CountMessagesRequest>,
    ) -> Result<Response<proto::CountMessagesResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        self.large_page(&caller, services.count_selected(&caller, request.into_inner())).await
    }

    async fn list_leases(
        &self,
        request: Request<proto::ListLeasesRequest>,
    ) -> Result<Response<proto::ListLeasesResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        let request = request.into_inner();
        let queue = validate::queue_name("queue", &request.queue)?;
        services.authorize(&caller, &[Permission::Read], &queue)?;
        let page_request = validate::page_request(&request.page_token, request.page_size, PAGE_SIZE_DEFAULT)?;
        let list = async {
            let page = services.broker.leases(queue.clone(), page_request).await?;
            let clock = self.broker.clock();
            let mut leases: Vec<_> =
                page.items.into_iter().map(|item| wire::lease_to_proto(item, clock)).collect();
            // An operator needs the leases most of all when the disk fails or the server is busy.
            _ = services.add_ids_and_kinds(&caller, queue, &mut leases).await;
            Ok(proto::ListLeasesResponse { leases, next_page_token: wire::page_token(page.next) })
        };
        services.page(&caller, LIST_PAGE_BYTES, list).await
    }

    async fn list_outcomes(
        &self,
        request: Request<proto::ListOutcomesRequest>,
    ) -> Result<Response<proto::ListOutcomesResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        self.large_page(&caller, services.list_recent_outcomes(&caller, request.into_inner())).await
    }

    async fn explain_delivery(
        &self,
        request: Request<proto::ExplainDeliveryRequest>,
    ) -> Result<Response<proto::ExplainDeliveryResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        let proto::ExplainDeliveryRequest { target, sequence, routing_key, attributes } =
            request.into_inner();
        match target {
            Some(Target::Queue(queue)) => {
                if !routing_key.is_empty() || !attributes.is_empty() {
                    let field = if routing_key.is_empty() { "attributes" } else { "routing_key" };
                    return Err(InvalidField::new(field, "can be set only with a topic").into());
                }
                let queue = validate::queue_name("queue", &queue)?;
                services.authorize(&caller, &[Permission::Read], &queue)?;
                if sequence > 0 {
                    caller.audit.set_request(&[audit::sequences(&[sequence])]);
                }
                services.with_read_permit(&caller, services.explain(queue, sequence)).await
            }
            Some(Target::Topic(topic)) => {
                if sequence > 0 {
                    return Err(InvalidField::new("sequence", "can be set only with a queue").into());
                }
                let explained = services.explain_route(&caller, &topic, &routing_key, attributes);
                services.with_read_permit(&caller, explained).await
            }
            None => Err(InvalidField::new("queue", "either queue or topic must be set").into()),
        }
    }

    async fn delete_messages(
        &self,
        request: Request<proto::DeleteMessagesRequest>,
    ) -> Result<Response<proto::DeleteMessagesResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        self.with_read_permit(&caller, services.delete_selected(&caller, request.into_inner())).await
    }

    async fn promote_messages(
        &self,
        request: Request<proto::PromoteMessagesRequest>,
    ) -> Result<Response<proto::PromoteMessagesResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        self.with_read_permit(&caller, services.promote_selected(&caller, request.into_inner())).await
    }

    async fn list_consumers(
        &self,
        request: Request<proto::ListConsumersRequest>,
    ) -> Result<Response<proto::ListConsumersResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        self.page(&caller, LIST_PAGE_BYTES, services.list_visible_consumers(&caller, request.into_inner()))
            .await
    }

    async fn get_stats_history(
        &self,
        request: Request<proto::GetStatsHistoryRequest>,
    ) -> Result<Response<proto::GetStatsHistoryResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        self.page(&caller, LIST_PAGE_BYTES, services.stats_history(&caller, &request.get_ref().queue)).await
    }

    async fn list_failures(
        &self,
        request: Request<proto::ListFailuresRequest>,
    ) -> Result<Response<proto::ListFailuresResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        self.large_page(&caller, services.group_failures(&caller, request.into_inner())).await
    }

    async fn update_hold(
        &self,
        request: Request<proto::UpdateHoldRequest>,
    ) -> Result<Response<proto::UpdateHoldResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        services.change_hold(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn list_holds(
        &self,
        request: Request<proto::ListHoldsRequest>,
    ) -> Result<Response<proto::ListHoldsResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        self.page(&caller, LIST_PAGE_BYTES, services.list_queue_holds(&caller, &request.get_ref().queue))
            .await
    }

    async fn list_backlogs(
        &self,
        request: Request<proto::ListBacklogsRequest>,
    ) -> Result<Response<proto::ListBacklogsResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        self.large_page(&caller, services.count_backlogs(&caller, request.into_inner())).await
    }

    async fn create_schedule(
        &self,
        request: Request<proto::CreateScheduleRequest>,
    ) -> Result<Response<proto::CreateScheduleResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        let schedule = services.add_schedule(&caller, request.into_inner()).await?;
        Ok(Response::new(proto::CreateScheduleResponse { schedule: Some(schedule) }))
    }

    async fn get_schedule(
        &self,
        request: Request<proto::GetScheduleRequest>,
    ) -> Result<Response<proto::GetScheduleResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        let schedule = services.describe_schedule(&caller, &request.get_ref().name).await?;
        Ok(Response::new(proto::GetScheduleResponse { schedule: Some(schedule) }))
    }

    async fn list_schedules(
        &self,
        request: Request<proto::ListSchedulesRequest>,
    ) -> Result<Response<proto::ListSchedulesResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        self.large_page(&caller, services.list_visible_schedules(&caller, request.into_inner())).await
    }

    async fn update_schedule(
        &self,
        request: Request<proto::UpdateScheduleRequest>,
    ) -> Result<Response<proto::UpdateScheduleResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        let schedule = services.change_schedule(&caller, request.into_inner()).await?;
        Ok(Response::new(proto::UpdateScheduleResponse { schedule: Some(schedule) }))
    }

    async fn delete_schedule(
        &self,
        request: Request<proto::DeleteScheduleRequest>,
    ) -> Result<Response<proto::DeleteScheduleResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        services.remove_schedule(&caller, &request.get_ref().name).await?;
        Ok(Response::new(proto::DeleteScheduleResponse {}))
    }

    async fn run_schedule(
        &self,
        request: Request<proto::RunScheduleRequest>,
    ) -> Result<Response<proto::RunScheduleResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        services.run_schedule_now(&caller, &request.get_ref().name).await.map(Response::new)
    }

    async fn create_token(
        &self,
        request: Request<proto::CreateTokenRequest>,
    ) -> Result<Response<proto::CreateTokenResponse>, Status> {
        let caller = Caller::from_request(&request)?;
        caller.require_admin(&request.get_ref().name)?;
        self.add_token(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn list_tokens(
        &self,
        request: Request<proto::ListTokensRequest>,
    ) -> Result<Response<proto::ListTokensResponse>, Status> {
        let caller = Caller::from_request(&request)?;
        caller.require_admin("")?;
        let page = self.token_page(request.get_ref())?;
        caller.audit.set_result(&format!("tokens listed: {}", page.tokens.len()));
        Ok(Response::new(page))
    }

    async fn rotate_token(
        &self,
        request: Request<proto::RotateTokenRequest>,
    ) -> Result<Response<proto::RotateTokenResponse>, Status> {
        let caller = Caller::from_request(&request)?;
        caller.require_admin(&request.get_ref().id)?;
        self.replace_token(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn revoke_token(
        &self,
        request: Request<proto::RevokeTokenRequest>,
    ) -> Result<Response<proto::RevokeTokenResponse>, Status> {
        let caller = Caller::from_request(&request)?;
        caller.require_admin(&request.get_ref().id)?;
        let id = &request.get_ref().id;
        self.remove_token(&caller, id).await?;
        // The token is revoked, so the call must not fail any more.
        let schedules = self.clone().schedules_of(id).await.unwrap_or_default();
        Ok(Response::new(proto::RevokeTokenResponse { schedules }))
    }

    /// Only names the caller. Codes belong to the web listener of the node that received the call, so that
    /// node fills in the other fields (`IssueCodes`).
    async fn create_web_login(
        &self,
        request: Request<proto::CreateWebLoginRequest>,
    ) -> Result<Response<proto::CreateWebLoginResponse>, Status> {
        let token_name = Caller::from_request(&request)?.identity.name.clone();
        Ok(Response::new(proto::CreateWebLoginResponse { token_name, ..Default::default() }))
    }

    async fn update_queue(
        &self,
        request: Request<proto::UpdateQueueRequest>,
    ) -> Result<Response<proto::UpdateQueueResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        let request = request.into_inner();
        if !request.allow_missing {
            return services.change_queue(&caller, request).await.map(Response::new);
        }
        let queue = services.ensure_queue(&caller, request).await?;
        Ok(Response::new(proto::UpdateQueueResponse { queue: Some(queue), side_effects: None }))
    }

    async fn redrive_messages(
        &self,
        request: Request<proto::RedriveMessagesRequest>,
    ) -> Result<Response<proto::RedriveMessagesResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        self.with_read_permit(&caller, services.redrive(&caller, request.into_inner())).await
    }

    async fn create_topic(
        &self,
        request: Request<proto::CreateTopicRequest>,
    ) -> Result<Response<proto::CreateTopicResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        services.large_page(&caller, services.add_topic(&caller, &request.into_inner())).await
    }

    async fn update_topic(
        &self,
        request: Request<proto::UpdateTopicRequest>,
    ) -> Result<Response<proto::UpdateTopicResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        services.large_page(&caller, services.change_topic(&caller, &request.into_inner())).await
    }

    async fn list_topics(
        &self,
        request: Request<proto::ListTopicsRequest>,
    ) -> Result<Response<proto::ListTopicsResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        services.large_page(&caller, services.list_visible_topics(&caller, request.into_inner())).await
    }

    async fn delete_topic(
        &self,
        request: Request<proto::DeleteTopicRequest>,
    ) -> Result<Response<proto::DeleteTopicResponse>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        services.remove_topic(&caller, &request.into_inner()).await.map(Response::new)
    }

    async fn create_binding(
        &self,
        request: Request<proto::CreateBindingRequest>,
    ) -> Result<Response<proto::CreateBindingResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        let proto::CreateBindingRequest { topic, binding } = request.into_inner();
        let (topic, binding) = services.authorize_binding(&caller, &topic, binding)?;
        services.broker.bind(topic, binding).await?;
        Ok(Response::new(proto::CreateBindingResponse {}))
    }

    async fn delete_binding(
        &self,
        request: Request<proto::DeleteBindingRequest>,
    ) -> Result<Response<proto::DeleteBindingResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        let proto::DeleteBindingRequest { topic, binding } = request.into_inner();
        let (topic, binding) = services.authorize_binding(&caller, &topic, binding)?;
        services.broker.unbind(topic, binding).await?;
        Ok(Response::new(proto::DeleteBindingResponse {}))
    }

    type WatchStatsStream = ResponseStream<proto::WatchStatsResponse>;

    async fn watch_stats(
        &self,
        request: Request<proto::WatchStatsRequest>,
    ) -> Result<Response<Self::WatchStatsStream>, Status> {
        let (services, caller) = self.for_caller(&request)?;
        let reports = services.stream_stats(caller, request.into_inner()).await?;
        Ok(Response::new(Box::pin(KeepAlive::new(reports, self.limits.stream_keep_alive_ms))))
    }

    type BackupStream = ResponseStream<proto::BackupResponse>;

    async fn backup(
        &self,
        request: Request<proto::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let caller = Caller::from_request(&request)?;
        caller.require_admin("")?;
        Ok(Response::new(Box::pin(self.stream_backup(caller.audit).await?)))
    }
}

/// Converts `validate_only`, and reports it to the audit log together with the requested `settings`.
pub(super) fn run_mode(caller: &Caller, validate_only: bool, settings: String) -> RunMode {
    let (mode, mark) = if validate_only { (RunMode::Dry, "validate_only") } else { (RunMode::Real, "") };
    caller.audit.set_request(&[mark.to_owned(), settings]);
    mode
}
