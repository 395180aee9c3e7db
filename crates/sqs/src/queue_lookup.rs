//! Finds the queue that a request names by URL or ARN, reads its configuration, and changes its labels.

use bbq_api::proto;
use bbq_api::reason::Reason;
use bbq_types::QueueName;

use crate::call::Call;
use crate::error::{Error, ErrorKind};
use crate::input::required;
use crate::queue_config::{ACCOUNT, Name, QueueConfig, label_key, short_name};
use crate::rpc;

/// How often a change of a label starts again because another caller has changed it.
const LABEL_ATTEMPTS_MAX: u32 = 16;

impl Call {
    /// The queue with this SQS name. `None` if no queue can have that name.
    pub(super) fn name(&self, short: &str) -> Option<Name> {
        let full = format!("{}{short}", self.prefix);
        (!short.contains('/') && full.parse::<QueueName>().is_ok()).then_some(Name(full))
    }

    /// Only the last part of the URL counts, because some frameworks build URLs themselves.
    pub(super) fn name_from_url(&self, url: Option<String>) -> Result<Name, Error> {
        self.name(short_name(required("QueueUrl", url)?.trim_end_matches('/'))).ok_or_else(Error::no_queue)
    }

    /// Likewise, any region and account are accepted.
    pub(super) fn name_from_arn(&self, arn: &str) -> Option<Name> {
        let ["arn", _, "sqs", _, _, short] = arn.splitn(6, ':').collect::<Vec<_>>()[..] else { return None };
        self.name(short)
    }

    /// The ARN of a queue, given either of its names.
    pub(super) fn arn(&self, name: &str) -> String {
        format!("arn:aws:sqs:{}:{ACCOUNT}:{}", self.region, short_name(name))
    }

    pub(super) async fn queue(&self, name: &Name) -> Result<proto::Queue, Error> {
        let response = self.unary(rpc::GET_QUEUE, proto::GetQueueRequest { name: name.full() }).await?;
        response.queue.ok_or_else(Error::no_queue)
    }

    /// Like [`Self::queue`], with `None` for a queue that does not exist.
    pub(super) async fn find_queue(&self, name: &Name) -> Result<Option<proto::Queue>, Error> {
        match self.queue(name).await {
            Err(error) if error.kind == ErrorKind::QueueDoesNotExist => Ok(None),
            result => result.map(Some),
        }
    }

    pub(super) async fn config(&self, name: &Name) -> Result<QueueConfig, Error> {
        let cell = self.endpoint.configs.entry((name.clone(), self.identity.token_id.clone()));
        // Boxed, because most requests do not need this future's memory.
        let read = || Box::pin(async { Ok(QueueConfig::of(&self.queue(name).await?)) });
        cell.get_or_try_init(read).await.copied()
    }

    /// Replaces the label of `attribute` atomically. `change` gets its value, where empty stands for no label,
    /// and runs again if another caller has changed the label meanwhile.
    pub(super) async fn change_label(
        &self,
        name: &Name,
        attribute: &str,
        mut change: impl FnMut(&str) -> Result<String, Error> + Send,
    ) -> Result<(), Error> {
        let key = label_key(attribute);
        let mut attempts = 0;
        loop {
            let old = self.queue(name).await?.labels.remove(&key).unwrap_or_default();
            let new = change(&old)?;
            let request = proto::UpdateQueueRequest {
                name: name.full(),
                labels: (!new.is_empty()).then(|| (key.clone(), new)).into_iter().collect(),
                remove_labels: vec![key.clone()],
                expected_labels: [(key.clone(), old)].into(),
                ..Default::default()
            };
            attempts += 1;
            match self.unary(rpc::UPDATE_QUEUE, request).await {
                Err(error) if error.reason == Some(Reason::LabelChanged) && attempts < LABEL_ATTEMPTS_MAX => {
                }
                result => return result.map(drop),
            }
        }
    }
}
