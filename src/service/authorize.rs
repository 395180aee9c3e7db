//! Checks a caller's permissions on a queue.
//!
//! The grants for a queue also cover its default dead-letter queue, but only if the server created that.

use bbq_auth::identity::Identity;
use bbq_broker::{BrokerError, IfMissing, Precondition};
use bbq_types::{Permission, QueueName, QueueOrigin};
use tonic::Status;

use super::Services;
use super::caller::{Caller, allows};

impl Services {
    /// Fails with `PERMISSION_MISSING` unless the caller has one of the permissions on `queue`.
    ///
    /// For a name that ends in `.dead`, that can depend on who created the queue. Only the broker knows, so
    /// the later calls through `self` carry a precondition, and fail with the same status if it does not
    /// hold.
    pub(super) fn authorize(
        &mut self,
        caller: &Caller,
        any_of: &[Permission],
        queue: &QueueName,
    ) -> Result<(), Status> {
        caller.enter(queue.as_str(), queue.namespace())?;
        self.authorize_identity(&caller.identity, any_of, queue, IfMissing::Pass)
    }

    /// Parses and authorizes the `queue` field of a request in which it may be empty.
    pub(super) fn authorize_optional(
        &mut self,
        caller: &Caller,
        any_of: &[Permission],
        queue: &str,
    ) -> Result<Option<QueueName>, Status> {
        if queue.is_empty() {
            return Ok(None);
        }
        let queue = super::validate::queue_name("queue", queue)?;
        self.authorize(caller, any_of, &queue)?;
        Ok(Some(queue))
    }

    /// Like [`Self::authorize`], for a call that creates `queue` or refers to it before it exists. Only a
    /// user can create it then, so the grants for `NAME` do not cover a missing `NAME.dead`.
    pub(super) fn authorize_new(
        &mut self,
        caller: &Caller,
        any_of: &[Permission],
        queue: &QueueName,
    ) -> Result<(), Status> {
        caller.enter(queue.as_str(), queue.namespace())?;
        self.authorize_identity(&caller.identity, any_of, queue, IfMissing::Fail)
    }

    /// Has the server create `queue` if it is a missing default dead-letter queue, and the caller would have
    /// `permission` on it.
    pub(super) async fn ensure_dead_letter_queue(
        &self,
        caller: &Caller,
        permission: Permission,
        queue: &QueueName,
    ) -> Result<(), Status> {
        if queue.without_dead_letter_suffix().is_some()
            && allows(&caller.identity, &[permission], queue, QueueOrigin::Server)
        {
            self.broker.ensure_dead_letter_queue(queue.clone()).await?;
        }
        Ok(())
    }

    /// `if_missing` applies if the identity's grants cover `queue` only as a default dead-letter queue.
    pub(super) fn authorize_identity(
        &mut self,
        identity: &Identity,
        any_of: &[Permission],
        queue: &QueueName,
        if_missing: IfMissing,
    ) -> Result<(), Status> {
        let if_from_user = allows(identity, any_of, queue, QueueOrigin::User);
        let if_from_server = match queue.without_dead_letter_suffix() {
            Some(_) => allows(identity, any_of, queue, QueueOrigin::Server),
            None => if_from_user,
        };
        let denied = || BrokerError::Denied {
            token: identity.name.clone(),
            any_of: any_of.iter().map(|permission| permission.as_str()).collect(),
            queue: queue.clone(),
        };
        let (origin, if_missing) = match (if_from_user, if_from_server) {
            (true, true) => return Ok(()),
            (false, false) => return Err(denied().into()),
            (true, false) => (QueueOrigin::User, IfMissing::Pass),
            (false, true) => (QueueOrigin::Server, if_missing),
        };
        self.broker.require(Precondition { queue: queue.clone(), origin, if_missing, error: denied() });
        Ok(())
    }
}
