//! The calls of `QueueService`. Each is handed to the file that knows it.

use tonic::{Request, Response, Status};

use super::Services;
use super::consume::Deliveries;
use super::heartbeat::Heartbeats;
use super::proto::queue_service_server::QueueService;
use super::proto::{
    AckRequest, AckResponse, ExtendRequest, ExtendResponse, NackRequest, NackResponse, PublishRequest,
    PublishResponse, ReceiveRequest, ReceiveResponse, SubscribeRequest, TransactRequest, TransactResponse,
};

#[tonic::async_trait]
impl QueueService for Services {
    type SubscribeStream = Heartbeats<Deliveries>;

    async fn publish(&self, request: Request<PublishRequest>) -> Result<Response<PublishResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        services.publish_all(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn subscribe(
        &self,
        request: Request<SubscribeRequest>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let (services, caller) = self.enter(&request)?;
        services.open_stream(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn receive(&self, request: Request<ReceiveRequest>) -> Result<Response<ReceiveResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        services.long_poll(&caller, request.into_inner()).await
    }

    async fn ack(&self, request: Request<AckRequest>) -> Result<Response<AckResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        let failures = services.ack_all(&caller, request.into_inner()).await?;
        Ok(Response::new(AckResponse { failures }))
    }

    async fn nack(&self, request: Request<NackRequest>) -> Result<Response<NackResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        let failures = services.nack_all(&caller, request.into_inner()).await?;
        Ok(Response::new(NackResponse { failures }))
    }

    async fn extend(&self, request: Request<ExtendRequest>) -> Result<Response<ExtendResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        let failures = services.extend_all(&caller, request.into_inner()).await?;
        Ok(Response::new(ExtendResponse { failures }))
    }

    async fn transact(
        &self,
        request: Request<TransactRequest>,
    ) -> Result<Response<TransactResponse>, Status> {
        let (services, caller) = self.enter(&request)?;
        services.transact_all(&caller, request.into_inner()).await.map(Response::new)
    }
}
