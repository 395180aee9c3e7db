//! The authenticated caller of an RPC: authorization checks and the names it may see.
//!
//! A [`Caller`] joins the [`Identity`] that the auth layer has found with the connection that the call came on.
//!
//! Invariants:
//! - A response or error never reveals the name of a queue or topic that the caller has no permission on.
//! - The grants for `NAME` cover a `NAME.dead` that the server created. Grants that merely match the name
//!   `NAME.dead` by prefix cover it only if a user created it. An exact grant covers both.
//! - Redacting an error changes neither its code nor its reason.

use std::sync::Arc;

use bbq_api::status;
use bbq_auth::identity::{Grant, Identity, QueuePattern};
use bbq_broker::{BrokerError, Routed};
use bbq_transport::{FinishSignal, PeerInfo};
pub(super) use bbq_types::Permission;
use bbq_types::{QueueName, QueueOrigin, TopicName};
use http::HeaderValue;
use tonic::{Request, Status};

use super::attempts::Attempts;
use super::audit::AuditContext;

/// The caller of an RPC. Every authenticated request has one in its extensions.
#[derive(Clone)]
pub struct Caller {
    pub identity: Arc<Identity>,
    pub peer: PeerInfo,
    pub audit: AuditContext,
    /// The request's [`NAMESPACE_HEADER`], by which a proxy may have chosen this cluster.
    pub namespace: Option<HeaderValue>,
    pub attempts: Attempts,
    /// Asks a stream or a long poll to finish early.
    pub finish: FinishSignal,
}

/// The header in which a client repeats the namespace of its request. Empty means the default namespace.
pub const NAMESPACE_HEADER: &str = "bbq-namespace";

/// The permissions that allow a caller to see that a queue or topic exists. Any one of them suffices.
pub(super) const VIEW_PERMISSIONS: [Permission; 4] =
    [Permission::Consume, Permission::Publish, Permission::Read, Permission::Manage];

impl Caller {
    /// Every handler begins with this. Fails with `ATTEMPT_SUPERSEDED` if the client has repeated the call.
    pub(super) fn from_request<T>(request: &Request<T>) -> Result<Self, Status> {
        let caller = request.extensions().get::<Self>().ok_or_else(status::no_caller)?;
        caller.attempts.admit(&caller.identity.name, request.metadata())?;
        Ok(caller.clone())
    }

    /// Records that the call concerns the queue or topic `name`. Fails with `NAMESPACE_MISMATCH` if the call
    /// was routed for another namespace.
    pub(super) fn enter(&self, name: &str, namespace: &str) -> Result<(), Status> {
        self.audit.set_object(name);
        match &self.namespace {
            Some(header) if header != namespace => Err(status::namespace_mismatch(name, namespace)),
            Some(_) | None => Ok(()),
        }
    }

    /// Fails with `PERMISSION_MISSING` unless the caller has one of the permissions on `topic`.
    pub(super) fn authorize_topic(&self, any_of: &[Permission], topic: &TopicName) -> Result<(), Status> {
        let name = topic.as_str();
        self.enter(name, topic.namespace())?;
        if any_of.iter().any(|&permission| self.identity.allows(permission, name)) {
            return Ok(());
        }
        let permission_names: Vec<_> = any_of.iter().map(|permission| permission.as_str()).collect();
        Err(status::denied(&self.identity.name, &permission_names, Some(("topic", name))).into())
    }

    /// The queue patterns of the caller's grants: a name, `prefix*`, or empty for all queues.
    pub(super) fn queue_patterns(&self) -> Vec<String> {
        if self.identity.is_admin() {
            return vec![String::new()];
        }
        self.identity.grants.iter().map(|grant| grant.queues.to_string()).collect()
    }

    /// The prefix of the most specific grant by which the caller may create `queue`, if that grant leaves the
    /// namespace to the caller: `shop` for `shop*`, and the empty string for a grant on all queues.
    pub(super) fn grant_prefix_without_namespace(&self, queue: &QueueName) -> Option<Arc<str>> {
        if self.identity.is_admin() {
            return None;
        }
        let applies = |grant: &&Grant| {
            grant.permission.covers(Permission::Manage) && grant.queues.matches(queue.as_str())
        };
        let prefixes = self.identity.grants.iter().filter(applies).map(|grant| match &grant.queues {
            QueuePattern::All => "",
            QueuePattern::Exact(prefix) | QueuePattern::Prefix(prefix) => prefix,
        });
        prefixes.max_by_key(|prefix| prefix.len()).filter(|prefix| !prefix.contains('/')).map(Arc::from)
    }

    pub(super) fn can_see_queue(&self, queue: &QueueName, origin: QueueOrigin) -> bool {
        allows(&self.identity, &VIEW_PERMISSIONS, queue, origin)
    }

    /// Whether the caller has `permission` on `queue`, whoever created it.
    pub(super) fn can(&self, permission: Permission, queue: &QueueName) -> bool {
        [QueueOrigin::User, QueueOrigin::Server]
            .into_iter()
            .all(|origin| allows(&self.identity, &[permission], queue, origin))
    }

    pub(super) fn can_read_queue(&self, queue: &QueueName, origin: QueueOrigin) -> bool {
        allows(&self.identity, &[Permission::Read], queue, origin)
    }

    /// Whether the caller may see `queue`, whoever created it.
    pub(super) fn can_see(&self, queue: &QueueName) -> bool {
        [QueueOrigin::User, QueueOrigin::Server].into_iter().all(|origin| self.can_see_queue(queue, origin))
    }

    pub(super) fn can_see_name(&self, name: &str) -> bool {
        VIEW_PERMISSIONS.iter().any(|&permission| self.identity.allows(permission, name))
    }

    /// Requires the ADMIN permission. `object` names the token or node for the audit log, and may be empty.
    pub(super) fn require_admin(&self, object: &str) -> Result<(), Status> {
        if !object.is_empty() {
            self.audit.set_object(object);
        }
        let allowed = self.identity.is_admin();
        if allowed { Ok(()) } else { Err(status::denied(&self.identity.name, &["admin"], None).into()) }
    }
}

/// Whether `identity` has one of the permissions on `queue`, given who created it.
pub(super) fn allows(
    identity: &Identity,
    any_of: &[Permission],
    queue: &QueueName,
    origin: QueueOrigin,
) -> bool {
    let allows_name = |name| any_of.iter().any(|&permission| identity.allows(permission, name));
    let source = if origin == QueueOrigin::Server { queue.without_dead_letter_suffix() } else { None };
    let Some(source) = source else {
        return allows_name(queue.as_str());
    };
    let is_exact_grant = |grant: &Grant| {
        matches!(&grant.queues, QueuePattern::Exact(name) if name == queue.as_str())
            && any_of.iter().any(|&permission| grant.permission.covers(permission))
    };
    allows_name(source) || identity.grants.iter().any(is_exact_grant)
}

impl Caller {
    /// Converts `error` to a status without revealing names that the caller may not see.
    ///
    /// A call can fail because of a queue that it did not name, for example one that is bound to its topic.
    pub(super) fn redact(&self, error: BrokerError) -> Status {
        match self.redacted_message(&error) {
            Some(message) => status::redacted(&error.into(), message),
            None => error.into(),
        }
    }

    /// Returns a replacement message if the error names something that the caller may not see.
    fn redacted_message(&self, error: &BrokerError) -> Option<String> {
        let is_hidden = |queue: &QueueName| !self.can_see(queue);
        let rejected_option = |field: &str| {
            format!(
                "a bound queue that you may not see cannot honour the message's {field}, so the message was not \
                 published; leave {field} unset, or ask the topic's owner to change the queue or its binding"
            )
        };
        Some(match error {
            BrokerError::InUse { queue, by } if is_hidden(by) => format!(
                "queue {queue} is the dead-letter queue of a queue that you may not see; ask its \
                 owner to choose another dead-letter queue first"
            ),
            BrokerError::QueueBound { queue, topic, .. } if !self.can_see_name(topic.as_str()) => format!(
                "queue {queue} is bound to a topic that you may not see; ask its owner to delete the binding"
            ),
            BrokerError::Cycle(names) if names.iter().any(is_hidden) => {
                "dead_letter_queue: this would form a cycle through queues that you may not see".to_owned()
            }
            BrokerError::NotPublisher { queue, id } if is_hidden(queue) => format!(
                "in a bound queue that you may not see, the message with the id {id:?} was published under another \
                 token name, so it cannot be replaced"
            ),
            BrokerError::Full(queue, _) if is_hidden(queue) => {
                "a bound queue that you may not see is full, so nothing was published; retry later".to_owned()
            }
            BrokerError::PriorityNotSupported(queue) if is_hidden(queue) => rejected_option("priority"),
            BrokerError::OrderingKeyNotSupported(queue) if is_hidden(queue) => {
                rejected_option("ordering_key")
            }
            BrokerError::FairnessKeyNotSupported(queue) if is_hidden(queue) => {
                rejected_option("fairness_key")
            }
            BrokerError::DeduplicationDisabled(queue) if is_hidden(queue) => {
                rejected_option("deduplication_id")
            }
            BrokerError::DelayNotSupported(queue) | BrokerError::DelayTooLong { queue, .. }
                if is_hidden(queue) =>
            {
                rejected_option("delay")
            }
            BrokerError::TimeToLiveTooShort { queue, .. } if is_hidden(queue) => {
                rejected_option("time_to_live")
            }
            _ => return None,
        })
    }

    /// The queues and sequence numbers that a message was routed to. All hidden queues collapse into one
    /// entry with an empty name, so that the caller can still tell that the message was routed.
    pub(super) fn visible_routes(&self, routed: Vec<Routed>) -> Vec<(String, u64)> {
        let routed_count = routed.len();
        let visible_routes =
            routed.into_iter().filter(|route| self.can_see_queue(&route.queue, route.origin));
        let mut visible_routes: Vec<_> =
            visible_routes.map(|route| (route.queue.to_string(), route.sequence.0)).collect();
        if visible_routes.len() < routed_count {
            visible_routes.push((String::new(), 0));
        }
        visible_routes
    }
}

/// A contiguous range of queue names. Listings scan only the ranges that the caller may see.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NameRange {
    Exact(String),
    Prefix(String),
}

impl NameRange {
    /// Parses the queue pattern of a grant.
    fn parse(pattern: &str) -> Self {
        match (pattern, pattern.strip_suffix('*')) {
            ("", _) => Self::Prefix(String::new()),
            (_, Some(prefix)) => Self::Prefix(prefix.to_owned()),
            (name, None) => Self::Exact(name.to_owned()),
        }
    }

    /// The prefix that all names in the range share.
    pub(super) fn prefix(&self) -> &str {
        match self {
            Self::Exact(text) | Self::Prefix(text) => text,
        }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        match self {
            Self::Exact(exact_name) => exact_name == name,
            Self::Prefix(prefix) => name.starts_with(prefix),
        }
    }

    /// Intersects the range with the names that start with `prefix`.
    fn intersect_prefix(&self, prefix: &str) -> Option<Self> {
        match self {
            Self::Prefix(range_prefix) if prefix.starts_with(range_prefix) => {
                Some(Self::Prefix(prefix.to_owned()))
            }
            Self::Exact(_) | Self::Prefix(_) => self.prefix().starts_with(prefix).then(|| self.clone()),
        }
    }
}

impl Caller {
    /// The queue names that start with `prefix` and that the caller might see, as sorted, disjoint ranges.
    /// Check each queue in them with [`Self::can_see_queue`].
    pub(super) fn visible_ranges(&self, prefix: &str) -> Vec<NameRange> {
        let mut patterns = self.queue_patterns();
        let names = patterns.iter().filter_map(|pattern| pattern.parse::<QueueName>().ok());
        let defaults: Vec<_> = names.filter_map(|name| name.default_dead_letter_queue()).collect();
        patterns.extend(defaults.iter().map(QueueName::to_string));
        visible_ranges(patterns.iter().map(String::as_str), prefix)
    }
}

fn visible_ranges<'a>(patterns: impl Iterator<Item = &'a str>, prefix: &str) -> Vec<NameRange> {
    let mut ranges: Vec<_> =
        patterns.filter_map(|pattern| NameRange::parse(pattern).intersect_prefix(prefix)).collect();
    // For equal prefixes, sort the wider range first.
    ranges.sort_by(|a, b| a.prefix().cmp(b.prefix()).then_with(|| b.cmp(a)));
    let mut disjoint_ranges: Vec<NameRange> = Vec::new();
    let mut last_prefix_range: Option<NameRange> = None;
    for range in ranges {
        if last_prefix_range.as_ref().is_some_and(|last| last.contains(range.prefix()))
            || disjoint_ranges.last() == Some(&range)
        {
            continue;
        }
        if let NameRange::Prefix(_) = range {
            last_prefix_range = Some(range.clone());
        }
        disjoint_ranges.push(range);
    }
    disjoint_ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(patterns: &[&str], prefix: &str) -> Vec<String> {
        let names = visible_ranges(patterns.iter().copied(), prefix);
        let to_pattern = |names: &NameRange| match names {
            NameRange::Exact(name) => name.clone(),
            NameRange::Prefix(prefix) => format!("{prefix}*"),
        };
        names.iter().map(to_pattern).collect()
    }

    #[test]
    fn ranges_are_sorted_and_disjoint() {
        assert_eq!(texts(&["b*", "a", "ba*", "b", "c", "bb", "a"], ""), ["a", "b*", "c"]);
        assert_eq!(texts(&["x", "", "a*"], ""), ["*"]);
        assert_eq!(texts(&[], ""), [""; 0]);
    }

    #[test]
    fn a_prefix_narrows_the_ranges() {
        assert_eq!(texts(&["team/*", "jobs"], "team/mail"), ["team/mail*"]);
        assert_eq!(texts(&["team/mail.*", "team/jobs", "other"], "team/"), ["team/jobs", "team/mail.*"]);
        assert_eq!(texts(&["", "a"], "a"), ["a*"]);
    }

    /// Compares with the definition: a name is in exactly one range if and only if a pattern matches it.
    #[test]
    fn every_visible_name_is_in_exactly_one_range() {
        let words = ["", "a", "b", "ab", "ba", "aab", "bab", "abb"];
        let patterns: Vec<_> =
            words.iter().flat_map(|w| [(*w).to_owned(), format!("{w}*")]).skip(2).collect();
        for first in &patterns {
            for second in &patterns {
                for prefix in words {
                    let both = [first.as_str(), second.as_str()];
                    let ranges = visible_ranges(both.into_iter(), prefix);
                    for name in &words[1..] {
                        let matches_a_pattern =
                            both.iter().any(|pattern| NameRange::parse(pattern).contains(name));
                        let count = ranges.iter().filter(|names| names.contains(name)).count();
                        assert_eq!(
                            count,
                            usize::from(matches_a_pattern && name.starts_with(prefix)),
                            "{both:?} {prefix} {name}"
                        );
                    }
                }
            }
        }
    }
}
