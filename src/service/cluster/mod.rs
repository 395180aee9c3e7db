//! `ClusterService`: membership, leadership, the cluster version and the certificate authority.
//!
//! The handlers require the ADMIN permission and delegate to a [`ClusterControl`], which `crate::cluster`
//! implements.

use std::pin::Pin;
use std::sync::Arc;

use bbq_api::proto;
use bbq_api::reason::Reason;
use tonic::{Request, Response, Status};

use super::caller::Caller;
use super::stubs::cluster_service_server::{ClusterService, ClusterServiceServer};

/// The reason a cluster operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    #[error("the cluster has no node {0}; `bbq cluster status` lists the nodes")]
    NoNode(u64),
    /// A precondition is not met. The message names it.
    #[error("{0}")]
    NotReady(String),
    /// A transient failure; the caller can retry.
    #[error("{0}")]
    Unavailable(String),
}

/// A step in replacing the certificate authority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RotationStep {
    /// Switches to a new CA that the old one has cross-signed.
    Begin,
    /// Drops the old CA.
    Finish,
}

pub type ClusterReply<'a, T> = Pin<Box<dyn Future<Output = Result<T, ClusterError>> + Send + 'a>>;

/// Cluster operations. A standalone server implements them too.
pub trait ClusterControl: Send + Sync + 'static {
    /// Returns the status of all nodes.
    fn get(&self) -> ClusterReply<'_, proto::GetClusterResponse>;
    /// Transfers leadership to `node`, or to the best candidate if `node` is 0.
    fn transfer_leader(&self, node: u64) -> ClusterReply<'_, ()>;
    /// Permanently removes a node.
    fn remove(&self, node: u64) -> ClusterReply<'_, ()>;
    /// Raises the cluster version to the highest that all nodes allow.
    fn finalize_upgrade(&self) -> ClusterReply<'_, proto::FinalizeUpgradeResponse>;
    /// Takes a step in replacing the certificate authority.
    fn rotate_ca(&self, step: RotationStep) -> ClusterReply<'_, proto::RotateCaResponse>;
}

impl From<ClusterError> for Status {
    fn from(error: ClusterError) -> Self {
        let message = error.to_string();
        match error {
            ClusterError::NoNode(node) => Reason::NodeNotFound.error(message).with("node", node).into(),
            ClusterError::NotReady(_) => Reason::ClusterNotReady.status(message),
            ClusterError::Unavailable(_) => Reason::ClusterBusy.status(message),
        }
    }
}

/// The implementation of `ClusterService`.
#[derive(Clone)]
pub struct ClusterServer(Arc<dyn ClusterControl>);

impl ClusterServer {
    #[must_use]
    pub fn new(cluster: Arc<dyn ClusterControl>) -> Self {
        Self(cluster)
    }

    /// Wraps the service in its tonic server.
    #[must_use]
    pub fn service(self) -> ClusterServiceServer<Self> {
        ClusterServiceServer::new(self)
    }

    /// Requires the ADMIN permission. `audit_object` extracts the node's name for the audit log.
    fn authorize<T>(
        &self,
        request: Request<T>,
        audit_object: impl Fn(&T) -> String,
    ) -> Result<(&dyn ClusterControl, T), Status> {
        Caller::from_request(&request)?.require_admin(&audit_object(request.get_ref()))?;
        Ok((&*self.0, request.into_inner()))
    }
}

#[tonic::async_trait]
impl ClusterService for ClusterServer {
    async fn get_cluster(
        &self,
        request: Request<proto::GetClusterRequest>,
    ) -> Result<Response<proto::GetClusterResponse>, Status> {
        let (cluster, _) = self.authorize(request, |_| String::new())?;
        Ok(Response::new(cluster.get().await?))
    }

    async fn transfer_leader(
        &self,
        request: Request<proto::TransferLeaderRequest>,
    ) -> Result<Response<proto::TransferLeaderResponse>, Status> {
        let (cluster, request) = self.authorize(request, |request| request.node_id.to_string())?;
        cluster.transfer_leader(request.node_id).await?;
        Ok(Response::new(proto::TransferLeaderResponse {}))
    }

    async fn remove_node(
        &self,
        request: Request<proto::RemoveNodeRequest>,
    ) -> Result<Response<proto::RemoveNodeResponse>, Status> {
        let (cluster, request) = self.authorize(request, |request| request.node_id.to_string())?;
        cluster.remove(request.node_id).await?;
        Ok(Response::new(proto::RemoveNodeResponse {}))
    }

    async fn finalize_upgrade(
        &self,
        request: Request<proto::FinalizeUpgradeRequest>,
    ) -> Result<Response<proto::FinalizeUpgradeResponse>, Status> {
        let (cluster, _) = self.authorize(request, |_| String::new())?;
        Ok(Response::new(cluster.finalize_upgrade().await?))
    }

    async fn rotate_ca(
        &self,
        request: Request<proto::RotateCaRequest>,
    ) -> Result<Response<proto::RotateCaResponse>, Status> {
        let (step, name) = if request.get_ref().finish {
            (RotationStep::Finish, "finish")
        } else {
            (RotationStep::Begin, "begin")
        };
        let (cluster, _) = self.authorize(request, |_| name.to_owned())?;
        Ok(Response::new(cluster.rotate_ca(step).await?))
    }
}
