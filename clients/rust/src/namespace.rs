//! The `bbq-namespace` header, by which a proxy routes each call to the cluster of its namespace.

use tonic::Request;

use crate::proto::{self, explain_delivery_request::Target as ExplainTarget, publish_request::Target};

const HEADER: &str = "bbq-namespace";

/// A request that may concern one namespace.
pub(crate) trait Named {
    /// The name of the queue, topic or schedule, or the prefix of a listing. Empty if there is none.
    fn name(&self) -> &str {
        ""
    }

    /// Empty for the default namespace, and for a name that the server is going to reject.
    fn namespace(&self) -> &str {
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        let namespace = self.name().split_once('/').map(|(namespace, _)| namespace);
        namespace.filter(|namespace| namespace.len() <= 128 && namespace.bytes().all(is_valid)).unwrap_or("")
    }
}

/// Wraps `message` in a request with its header.
pub(crate) fn request<M: Named>(message: M) -> Request<M> {
    let value = Some(message.namespace()).filter(|it| !it.is_empty()).and_then(|it| it.parse().ok());
    let mut request = Request::new(message);
    if let Some(value) = value {
        request.metadata_mut().insert(HEADER, value);
    }
    request
}

macro_rules! named_by {
    ($field:ident: $($request:ident),+) => {
        $(impl Named for proto::$request {
            fn name(&self) -> &str {
                &self.$field
            }
        })+
    };
}

macro_rules! unnamed {
    ($($request:ident),+) => { $(impl Named for proto::$request {})+ };
}

named_by!(queue: SubscribeRequest, ReceiveRequest, AckRequest, NackRequest, ExtendRequest, HeartbeatRequest);
named_by!(queue: PeekMessagesRequest, ListLeasesRequest, ListConsumersRequest, DeleteMessagesRequest);
named_by!(queue: PromoteMessagesRequest, RedriveMessagesRequest, GetStatsHistoryRequest);
named_by!(queue: CountMessagesRequest, ListFailuresRequest, ListSchedulesRequest);
named_by!(queue: GetMessageRequest, CancelMessageRequest, ListOutcomesRequest);
named_by!(queue: UpdateHoldRequest, ListHoldsRequest, ListBacklogsRequest);
named_by!(name: CreateScheduleRequest, GetScheduleRequest, UpdateScheduleRequest, DeleteScheduleRequest);
named_by!(name: CreateQueueRequest, GetQueueRequest, UpdateQueueRequest, DeleteQueueRequest);
named_by!(name: PurgeQueueRequest, CreateTopicRequest, DeleteTopicRequest, RunScheduleRequest);
named_by!(name: UpdateTopicRequest);
named_by!(topic: CreateBindingRequest, DeleteBindingRequest);
named_by!(prefix: ListQueuesRequest);
unnamed!(GetServerRequest, ListTopicsRequest, CreateTokenRequest, ListTokensRequest, RotateTokenRequest);
unnamed!(RevokeTokenRequest, GetClusterRequest, TransferLeaderRequest, RemoveNodeRequest);
unnamed!(BackupRequest, RotateCaRequest, FinalizeUpgradeRequest, CreateWebLoginRequest);

impl Named for proto::WatchStatsRequest {
    fn name(&self) -> &str {
        if self.queue.is_empty() { &self.prefix } else { &self.queue }
    }
}

impl Named for proto::ExplainDeliveryRequest {
    fn name(&self) -> &str {
        self.target.as_ref().map_or("", |(ExplainTarget::Queue(name) | ExplainTarget::Topic(name))| name)
    }
}

impl Named for proto::PublishRequest {
    fn name(&self) -> &str {
        self.target.as_ref().map_or("", |(Target::Queue(name) | Target::Topic(name))| name)
    }
}

impl Named for proto::TransactRequest {
    fn name(&self) -> &str {
        let mut names = self.acks.iter().map(Named::name).chain(self.publishes.iter().map(Named::name));
        names.next().unwrap_or("")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(message: impl Named) -> Option<String> {
        request(message).metadata().get(HEADER).map(|value| value.to_str().unwrap().to_owned())
    }

    #[test]
    fn schedules_and_explained_topics_are_routed_by_their_namespace() {
        let name = || "shop/a".to_owned();
        let explain = |target| proto::ExplainDeliveryRequest { target: Some(target), ..Default::default() };
        for header in [
            header(proto::GetScheduleRequest { name: name() }),
            header(proto::ListSchedulesRequest { queue: name(), ..Default::default() }),
            header(explain(ExplainTarget::Queue(name()))),
            header(explain(ExplainTarget::Topic(name()))),
        ] {
            assert_eq!(header.as_deref(), Some("shop"));
        }
        assert_eq!(header(proto::ListSchedulesRequest::default()), None);
    }
}
