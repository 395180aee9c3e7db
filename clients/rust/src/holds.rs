//! The controls for one kind or one fairness key of a queue, and the counts that say which one needs them.

use crate::rpc::call;
use crate::{Client, Error, proto};

impl Client {
    /// Pauses, resumes or throttles one kind or one fairness key. The queue's other messages are delivered as usual.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, [`Error::FailedPrecondition`] if the queue is ordered, and those
    /// of any call.
    pub async fn update_hold(
        &self,
        request: proto::UpdateHoldRequest,
    ) -> Result<proto::UpdateHoldResponse, Error> {
        call!(self.rpc, admin_service, update_hold, request).await
    }

    /// The kinds and fairness keys of a queue that are paused, or have their own rate.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn holds(&self, queue: &str) -> Result<Vec<proto::Hold>, Error> {
        let request = proto::ListHoldsRequest { queue: queue.to_owned() };
        Ok(call!(self.rpc, admin_service, list_holds, request).await?.holds)
    }

    /// The `max_groups` kinds with the largest backlogs, and as many keys. At most 1,000, and 0 means 10.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn backlogs(&self, queue: &str, max_groups: u32) -> Result<proto::ListBacklogsResponse, Error> {
        let request = proto::ListBacklogsRequest { queue: queue.to_owned(), max_groups };
        call!(self.rpc, admin_service, list_backlogs, request).await
    }
}
