//! The caller and its permissions. The server fills them in from the middleware's results.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

pub(super) use bbq_types::Permission;
use bbq_types::QueueName;
use tokio::time::Instant;
use tonic::{Request, Status};

use super::status;
use super::tokens::Authority;

/// More of a name is not noted.
const NAME_CHARS_MAX: usize = 300;

/// `bbq_` and the token's id.
const SECRET_START: usize = 16;

/// People give a token's secret where its id belongs.
fn is_secret(name: &str) -> bool {
    name.starts_with("bbq_") && name.len() >= 60 && name.as_bytes()[SECRET_START] == b'_'
}

/// The subject of a call, for the audit log. Empty if nothing records it.
#[derive(Clone, Debug, Default)]
pub struct About(Option<Arc<Noted>>);

#[derive(Debug, Default)]
struct Noted {
    name: OnceLock<String>,
    detail: OnceLock<String>,
}

impl About {
    /// Takes note of it.
    #[must_use]
    pub fn noted() -> Self {
        Self(Some(Arc::default()))
    }

    /// The name of a queue, topic, token or node, once it is known.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.0.as_ref()?.name.get().map(String::as_str)
    }

    /// More about the call, if its name and object would mislead or say too little.
    #[must_use]
    pub fn detail(&self) -> Option<&str> {
        self.0.as_ref()?.detail.get().map(String::as_str)
    }

    pub(super) fn add(&self, detail: impl Into<String>) {
        if let Some(noted) = &self.0 {
            _ = noted.detail.set(detail.into());
        }
    }

    fn set(&self, name: &str) {
        if let Some(noted) = &self.0 {
            // Of several, the first counts. It may be longer than any name that is allowed.
            _ = noted.name.set(
                name.chars().take(if is_secret(name) { SECRET_START } else { NAME_CHARS_MAX }).collect(),
            );
        }
    }
}

/// Every request has one in its extensions.
#[derive(Clone)]
pub struct Caller {
    pub authority: Arc<dyn Authority>,
    pub peer: String,
    /// `h3`, `h2`, `h2c` or `web`.
    pub transport: &'static str,
    /// When its streams are to end, because its connection does.
    pub stream_ends_at: Option<Instant>,
    /// Set once the node is gone that passed the call on. Then its streams end without their consumers having wanted it.
    pub node_gone: Arc<AtomicBool>,
    /// Is told what the call is about.
    pub about: About,
}

/// Any of these lets its bearer see that a queue is there.
pub(super) const SEE: [Permission; 3] = [Permission::Consume, Permission::Publish, Permission::Manage];

impl Caller {
    pub(super) fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        request.extensions().get::<Self>().cloned().ok_or_else(status::no_caller)
    }

    /// Refuses a caller that has none of these permissions on the queue.
    pub(super) fn may(&self, any_of: &[Permission], queue: &QueueName) -> Result<(), Status> {
        self.may_at(any_of, "queue", queue.as_str())
    }

    /// The same for what is called `name`: a `queue` or a `topic`.
    pub(super) fn may_at(&self, any_of: &[Permission], what: &str, name: &str) -> Result<(), Status> {
        self.about.set(name);
        if any_of.iter().any(|&permission| self.authority.allows(permission, Some(name))) {
            return Ok(());
        }
        let wanted: Vec<_> = any_of.iter().map(|permission| permission.as_str()).collect();
        Err(status::denied(self.authority.name(), &wanted, Some((what, name))))
    }

    /// The queues that its grants are for, as these name them: all (nothing), one by its name, or `beginning*`.
    pub(super) fn patterns(&self) -> Vec<String> {
        let mut grants = self.authority.grants();
        if grants.iter().any(|grant| grant.permission == Permission::Admin) {
            return vec![String::new()];
        }
        grants.drain(..).map(|grant| grant.queues).collect()
    }

    /// Whether it may know that a queue is there.
    pub(super) fn sees(&self, queue: &QueueName) -> bool {
        self.sees_name(queue.as_str())
    }

    /// The same for a queue or a topic.
    pub(super) fn sees_name(&self, name: &str) -> bool {
        SEE.iter().any(|&permission| self.authority.allows(permission, Some(name)))
    }

    /// Refuses a caller that may not do everything. `object` is the token or node that the call is about, if there is one.
    pub(super) fn administers(&self, object: &str) -> Result<(), Status> {
        if !object.is_empty() {
            self.about.set(object);
        }
        let allowed = self.authority.allows(Permission::Admin, None);
        if allowed { Ok(()) } else { Err(status::denied(self.authority.name(), &["admin"], None)) }
    }
}
