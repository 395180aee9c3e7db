//! The cluster's service: who may ask for what. What is done about it, the cluster says.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use super::access::Caller;
use super::cluster::ClusterControl;
use super::proto;
use super::proto::cluster_service_server::{ClusterService, ClusterServiceServer};

/// The service. Each of its calls needs an admin.
#[derive(Clone)]
pub struct ClusterServer(Arc<dyn ClusterControl>);

impl ClusterServer {
    /// The service of this cluster.
    #[must_use]
    pub fn new(cluster: Arc<dyn ClusterControl>) -> Self {
        Self(cluster)
    }

    /// The same, ready to be served.
    #[must_use]
    pub fn service(self) -> ClusterServiceServer<Self> {
        ClusterServiceServer::new(self)
    }

    /// `object` says which node a request is about.
    fn enter<T>(
        &self,
        request: Request<T>,
        object: impl Fn(&T) -> String,
    ) -> Result<(&dyn ClusterControl, T), Status> {
        Caller::of(&request)?.administers(&object(request.get_ref()))?;
        Ok((&*self.0, request.into_inner()))
    }
}

#[tonic::async_trait]
impl ClusterService for ClusterServer {
    async fn get_cluster(
        &self,
        request: Request<proto::GetClusterRequest>,
    ) -> Result<Response<proto::GetClusterResponse>, Status> {
        let (cluster, _) = self.enter(request, |_| String::new())?;
        Ok(Response::new(cluster.get().await?))
    }

    async fn invite_node(
        &self,
        request: Request<proto::InviteNodeRequest>,
    ) -> Result<Response<proto::InviteNodeResponse>, Status> {
        let (cluster, _) = self.enter(request, |_| String::new())?;
        Ok(Response::new(cluster.invite().await?))
    }

    async fn transfer_leader(
        &self,
        request: Request<proto::TransferLeaderRequest>,
    ) -> Result<Response<proto::TransferLeaderResponse>, Status> {
        let (cluster, request) = self.enter(request, |request| request.node.to_string())?;
        cluster.transfer_leader(request.node).await?;
        Ok(Response::new(proto::TransferLeaderResponse {}))
    }

    async fn remove_node(
        &self,
        request: Request<proto::RemoveNodeRequest>,
    ) -> Result<Response<proto::RemoveNodeResponse>, Status> {
        let (cluster, request) = self.enter(request, |request| request.node.to_string())?;
        cluster.remove(request.node).await?;
        Ok(Response::new(proto::RemoveNodeResponse {}))
    }

    async fn join_cluster(
        &self,
        request: Request<proto::JoinClusterRequest>,
    ) -> Result<Response<proto::JoinClusterResponse>, Status> {
        let (cluster, request) = self.enter(request, |request| request.address.clone())?;
        Ok(Response::new(cluster.join(request).await?))
    }
}
