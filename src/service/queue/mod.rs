//! `QueueService`, the data plane: Publish, Subscribe, Ack and Nack, and the calls that build on them.
//!
//! This file implements the trait that is generated from `queue_service.proto`. The work is in `publish`,
//! `subscribe` (with Receive) and `ack` (with Nack and Extend): each validates the request, authorizes the
//! caller, and calls the broker.

mod ack;
mod heartbeat;
pub(super) mod jobs;
mod outcomes;
mod publish;
mod subscribe;
mod transact;

use tonic::{Request, Response, Status};

use super::proto::{
    AckRequest, AckResponse, ExtendRequest, ExtendResponse, NackRequest, NackResponse, PublishRequest,
    PublishResponse, ReceiveRequest, ReceiveResponse, SubscribeRequest, TransactRequest, TransactResponse,
};
use super::sending::DeliveryStream;
use super::stubs::queue_service_server::QueueService;
use super::{Services, proto};

#[tonic::async_trait]
impl QueueService for Services {
    type SubscribeStream = DeliveryStream;

    async fn publish(&self, request: Request<PublishRequest>) -> Result<Response<PublishResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        services.publish_all(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn subscribe(
        &self,
        request: Request<SubscribeRequest>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        let deliveries = services.open_stream(&caller, request).await?;
        Ok(deliveries.into_response())
    }

    async fn ack(&self, request: Request<AckRequest>) -> Result<Response<AckResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        let failures = services.ack_all(&caller, request.into_inner()).await?;
        Ok(Response::new(AckResponse { failures }))
    }

    async fn nack(&self, request: Request<NackRequest>) -> Result<Response<NackResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        let failures = services.nack_all(&caller, request.into_inner()).await?;
        Ok(Response::new(NackResponse { failures }))
    }

    async fn receive(&self, request: Request<ReceiveRequest>) -> Result<Response<ReceiveResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        services.long_poll(&caller, request.into_inner()).await
    }

    async fn extend(&self, request: Request<ExtendRequest>) -> Result<Response<ExtendResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        services.extend_all(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn heartbeat(
        &self,
        request: Request<proto::HeartbeatRequest>,
    ) -> Result<Response<proto::HeartbeatResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        services.apply_heartbeat(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn transact(
        &self,
        request: Request<TransactRequest>,
    ) -> Result<Response<TransactResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        services.transact_all(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn get_message(
        &self,
        request: Request<proto::GetMessageRequest>,
    ) -> Result<Response<proto::GetMessageResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        services.describe_message(&caller, request.into_inner()).await
    }

    async fn cancel_message(
        &self,
        request: Request<proto::CancelMessageRequest>,
    ) -> Result<Response<proto::CancelMessageResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        services.cancel_by_id(&caller, request.into_inner()).await.map(Response::new)
    }
}
