//! Why the dead letters of a queue cannot move. They stay dead in their queue, where they hold up nothing.

use bbq_types::{LimitUnit, QueueName};

use crate::error::BrokerError;

/// Why a queue's dead letters stay in it. The names are those of its dead-letter queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StallReason {
    /// The queue that `dead_letter_queue` names does not exist.
    Missing(QueueName),
    /// A user has created a queue called `NAME.dead`, or has named it as another queue's dead-letter queue.
    NameTaken(QueueName),
    /// A quota or a fair share does not allow the server to create `NAME.dead`.
    NotCreated(QueueName, Box<BrokerError>),
    /// The dead-letter queue has reached this limit.
    Full(QueueName, LimitUnit),
    /// The queue is a `NAME.dead` itself, and gets no dead-letter queue by default.
    NoDefault,
    /// A move needs disk space.
    DiskLow,
    /// The queue's namespace is far above its share of the disk.
    DiskShare,
    /// Dead letters have taken the queue's namespace to twice its quota of bytes.
    Quota,
}

impl StallReason {
    /// The cause, as a clause.
    #[must_use]
    pub fn cause(&self) -> String {
        match self {
            Self::Missing(target) => format!("the dead-letter queue {target} does not exist"),
            Self::NameTaken(target) => format!(
                "the name {target} is taken by a queue that was made by hand or that another queue names, \
                 so other tokens may read it"
            ),
            Self::NotCreated(target, error) => format!("the server cannot create {target} ({error})"),
            Self::Full(target, unit) => {
                format!("the dead-letter queue {target} is full ({})", unit.setting())
            }
            Self::NoDefault => "a default dead-letter queue has no dead-letter queue of its own".to_owned(),
            Self::DiskLow => "the server's disk is nearly full".to_owned(),
            Self::DiskShare => "their namespace has used up its share of the disk".to_owned(),
            Self::Quota => "their namespace is far above its quota of bytes (quotas.namespaces)".to_owned(),
        }
    }

    /// The remedy for the dead letters of `queue`, as a sentence.
    #[must_use]
    pub fn remedy(&self, queue: &QueueName) -> String {
        let set_target = format!("bbq queue update {queue} --dead-letter-queue");
        match self {
            Self::Missing(target) => format!("Create it: `bbq queue create {target}`."),
            Self::NameTaken(target) => format!(
                "To use that queue, name it: `{set_target} {target}`. Otherwise name another queue that \
                 you may publish to: `{set_target} NAME`. Or have the name freed."
            ),
            Self::NotCreated(..) => {
                format!("Make room for one more queue, or name an existing one: `{set_target} NAME`.")
            }
            Self::Full(target, _) => format!("Redrive, consume or purge {target}, or raise its limit."),
            Self::NoDefault => format!("Name one: `{set_target} NAME`. Or redrive or delete the messages."),
            Self::DiskLow | Self::DiskShare => "Consume or purge messages, or free disk space. A few more move whenever the dead-letter queue is empty.".to_owned(),
            Self::Quota => "Consume or purge messages or dead letters, or raise the quota.".to_owned(),
        }
    }
}
