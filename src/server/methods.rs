//! Per-RPC tables for the middleware: required permissions, auditing and streaming.
//!
//! Tests compare the tables with the protobuf descriptors, so a new RPC cannot be left out.

use bbq_auth::identity::Permission;

use crate::middleware::admission::RequiredPermissions;

/// No particular permission is required.
const NONE: &[Permission] = &[];
const PUBLISH: &[Permission] = &[Permission::Publish];
const CONSUME: &[Permission] = &[Permission::Consume];
const PUBLISH_OR_CONSUME: &[Permission] = &[Permission::Publish, Permission::Consume];
const PUBLISH_OR_MANAGE: &[Permission] = &[Permission::Publish, Permission::Manage];
const PUBLISH_OR_READ: &[Permission] = &[Permission::Publish, Permission::Read];
const READ: &[Permission] = &[Permission::Read];
const MANAGE: &[Permission] = &[Permission::Manage];
/// The handler requires MANAGE unless the call declares what is already there.
const MANAGE_TO_CHANGE: &[Permission] = &[Permission::Manage, Permission::Publish, Permission::Consume];
const ADMIN: &[Permission] = &[Permission::Admin];

macro_rules! methods {
    ($($service:literal: $($required:ident { $($method:literal)+ })+;)+) => {
        [$($($((concat!("/", $service, "/", $method), $required),)+)+)+]
    };
}

/// Every RPC, with its required permissions.
pub(super) const METHODS: [RequiredPermissions; 62] = methods! {
    "bbq.v1.QueueService":
        PUBLISH { "Publish" }
        CONSUME { "Subscribe" "Receive" "Ack" "Nack" "Extend" "Heartbeat" }
        PUBLISH_OR_READ { "GetMessage" }
        PUBLISH_OR_MANAGE { "CancelMessage" }
        PUBLISH_OR_CONSUME { "Transact" };
    "bbq.v1.AdminService":
        NONE {
            "GetServer" "GetQueue" "ListQueues" "ListTopics" "WatchStats" "GetStatsHistory" "CreateWebLogin"
        }
        MANAGE_TO_CHANGE { "UpdateQueue" }
        READ {
            "PeekMessages" "ListLeases" "ExplainDelivery" "ListConsumers" "ListFailures" "ListOutcomes"
            "CountMessages" "ListHolds" "ListBacklogs" "GetSchedule" "ListSchedules"
        }
        MANAGE {
            "CreateQueue" "DeleteQueue" "PurgeQueue" "DeleteMessages" "PromoteMessages" "RedriveMessages" "UpdateHold"
            "CreateTopic" "UpdateTopic" "DeleteTopic" "CreateBinding" "DeleteBinding"
            "CreateSchedule" "UpdateSchedule" "DeleteSchedule" "RunSchedule"
        }
        ADMIN { "CreateToken" "ListTokens" "RotateToken" "RevokeToken" "Backup" };
    "bbq.v1.ClusterService":
        ADMIN { "GetCluster" "TransferLeader" "RemoveNode" "RotateCa" "FinalizeUpgrade" };
    "externalscaler.ExternalScaler":
        NONE { "IsActive" "StreamIsActive" "GetMetricSpec" "GetMetrics" };
    "grpc.health.v1.Health":
        NONE { "Check" "Watch" "List" };
};

pub(super) const BACKUP: &str = "/bbq.v1.AdminService/Backup";

/// These two are audited only for another publisher's job. Their handlers signal that by describing the request.
pub(super) const GET_MESSAGE: &str = "/bbq.v1.QueueService/GetMessage";
pub(super) const CANCEL_MESSAGE: &str = "/bbq.v1.QueueService/CancelMessage";

/// The audited RPCs that only read: those that reveal tokens, or a message without consuming it.
pub(super) const READS: [&str; 6] = [
    "/bbq.v1.AdminService/CountMessages",
    "/bbq.v1.AdminService/ListOutcomes",
    "/bbq.v1.AdminService/ListFailures",
    "/bbq.v1.AdminService/PeekMessages",
    "/bbq.v1.AdminService/ExplainDelivery",
    "/bbq.v1.AdminService/ListTokens",
];

/// The other audited RPCs: administrative changes, and backups.
pub(super) const CHANGES: [&str; 25] = [
    "/bbq.v1.AdminService/CreateQueue",
    "/bbq.v1.AdminService/UpdateQueue",
    "/bbq.v1.AdminService/DeleteQueue",
    "/bbq.v1.AdminService/PurgeQueue",
    "/bbq.v1.AdminService/DeleteMessages",
    "/bbq.v1.AdminService/PromoteMessages",
    "/bbq.v1.AdminService/RedriveMessages",
    "/bbq.v1.AdminService/UpdateHold",
    "/bbq.v1.AdminService/CreateTopic",
    "/bbq.v1.AdminService/UpdateTopic",
    "/bbq.v1.AdminService/DeleteTopic",
    "/bbq.v1.AdminService/CreateBinding",
    "/bbq.v1.AdminService/DeleteBinding",
    "/bbq.v1.AdminService/CreateSchedule",
    "/bbq.v1.AdminService/UpdateSchedule",
    "/bbq.v1.AdminService/DeleteSchedule",
    "/bbq.v1.AdminService/RunSchedule",
    "/bbq.v1.AdminService/CreateToken",
    "/bbq.v1.AdminService/RotateToken",
    "/bbq.v1.AdminService/RevokeToken",
    BACKUP,
    "/bbq.v1.ClusterService/TransferLeader",
    "/bbq.v1.ClusterService/RemoveNode",
    "/bbq.v1.ClusterService/RotateCa",
    "/bbq.v1.ClusterService/FinalizeUpgrade",
];

/// The long-lived RPCs: streams and the long polls. They are aborted when their token becomes invalid.
pub(super) const STREAMING: [&str; 5] = [
    "/bbq.v1.QueueService/Subscribe",
    "/bbq.v1.QueueService/Receive",
    GET_MESSAGE,
    "/bbq.v1.AdminService/WatchStats",
    BACKUP,
];

/// The RPCs that a session of the web page cannot make. `CreateWebLogin` would let it renew itself. Those for
/// admins can create credentials or copy all data, except for the one that the page needs.
pub(super) fn forbidden_to_web_sessions() -> Vec<&'static str> {
    let is_forbidden = |(path, required): &RequiredPermissions| {
        path.ends_with("/CreateWebLogin") || (*required == ADMIN && !path.ends_with("/GetCluster"))
    };
    METHODS.into_iter().filter(is_forbidden).map(|(path, _)| path).collect()
}

#[cfg(test)]
mod tests {
    use bbq_api::proto;
    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::{ADMIN, CHANGES, MANAGE, MANAGE_TO_CHANGE, METHODS, READ, READS, STREAMING};

    #[test]
    fn administrative_calls_are_audited_unless_they_reveal_no_message_and_no_token() {
        let read_only = [
            "ListLeases",
            "ListConsumers",
            "ListHolds",
            "ListBacklogs",
            "GetSchedule",
            "ListSchedules",
            "GetCluster",
        ];
        for (path, required) in METHODS {
            let is_administrative = [READ, MANAGE, MANAGE_TO_CHANGE, ADMIN].contains(&required)
                && !read_only.iter().any(|name| path.ends_with(name));
            assert_eq!(CHANGES.contains(&path) || READS.contains(&path), is_administrative, "{path}");
        }
    }

    #[test]
    fn every_method_is_known() {
        let descriptors = FileDescriptorSet::decode(proto::DESCRIPTORS).unwrap();
        let services =
            descriptors.file.iter().flat_map(|file| file.service.iter().map(|s| (file.package(), s)));
        for (package, service) in services {
            for method in &service.method {
                let path = format!("/{package}.{}/{}", service.name(), method.name());
                assert!(
                    METHODS.iter().any(|(known, _)| *known == path),
                    "{path} is not among the known paths"
                );
                let is_streaming =
                    method.server_streaming() || ["Receive", "GetMessage"].contains(&method.name());
                assert_eq!(STREAMING.contains(&path.as_str()), is_streaming, "{path}");
            }
        }
    }
}
