//! The cluster as its service asks for it. The server says what it is.

use std::pin::Pin;

use super::proto;

/// Why a cluster did not do what it was asked to.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    #[error("{field}: {problem}")]
    Invalid {
        /// Its name on the wire.
        field: &'static str,
        problem: String,
    },
    #[error("the cluster has no node {0}; `bbq cluster status` shows those that it has")]
    NoNode(u64),
    /// Something has to be done first.
    #[error("{0}")]
    NotNow(String),
    /// It may work in a moment.
    #[error("{0}")]
    Unavailable(String),
}

pub type ClusterReply<'a, T> = Pin<Box<dyn Future<Output = Result<T, ClusterError>> + Send + 'a>>;

/// The cluster that this server belongs to, or could.
pub trait ClusterControl: Send + Sync + 'static {
    /// How it is.
    fn get(&self) -> ClusterReply<'_, proto::GetClusterResponse>;
    /// Makes a join token for one more node.
    fn invite(&self) -> ClusterReply<'_, proto::InviteNodeResponse>;
    /// Takes a node in.
    fn join(&self, request: proto::JoinClusterRequest) -> ClusterReply<'_, proto::JoinClusterResponse>;
    /// Lets another node lead: the best, if it has no number.
    fn transfer_leader(&self, node: u64) -> ClusterReply<'_, ()>;
    /// Takes a node out.
    fn remove(&self, node: u64) -> ClusterReply<'_, ()>;
}
