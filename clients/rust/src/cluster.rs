//! The cluster: who belongs to it, and who leads.

use crate::{Client, Error, client::call, proto};

impl Client {
    /// How the cluster and its nodes are. Without nodes the server is alone.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn cluster(&self) -> Result<proto::GetClusterResponse, Error> {
        call!(self, cluster_service, get_cluster, proto::GetClusterRequest {}).await
    }

    /// Makes a join token for one more node.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] if the server can't be part of a cluster, and those of any call.
    pub async fn invite_node(&self) -> Result<proto::InviteNodeResponse, Error> {
        call!(self, cluster_service, invite_node, proto::InviteNodeRequest {}).await
    }

    /// Lets another node lead; the best if `node` is 0.
    ///
    /// # Errors
    /// [`Error::NotFound`] if there is no such node, and those of any call.
    pub async fn transfer_leader(&self, node: u64) -> Result<(), Error> {
        call!(self, cluster_service, transfer_leader, proto::TransferLeaderRequest { node }).await.map(drop)
    }

    /// Takes a node out of the cluster for good.
    ///
    /// # Errors
    /// [`Error::NotFound`] if there is no such node, and those of any call.
    pub async fn remove_node(&self, node: u64) -> Result<(), Error> {
        call!(self, cluster_service, remove_node, proto::RemoveNodeRequest { node }).await.map(drop)
    }

    /// Lets a new node join, which `bbq serve --join` does.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn join_cluster(
        &self,
        request: proto::JoinClusterRequest,
    ) -> Result<proto::JoinClusterResponse, Error> {
        call!(self, cluster_service, join_cluster, request).await
    }
}
