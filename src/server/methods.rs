//! The middleware's table of methods: each one's path, and the permission that every call to it needs.

use crate::middleware::identity::Permission;
use crate::middleware::permission::Need;

/// Every bearer may see something, and health needs no token.
const NONE: &[Permission] = &[];
const PUBLISH: &[Permission] = &[Permission::Publish];
const CONSUME: &[Permission] = &[Permission::Consume];
const EITHER: &[Permission] = &[Permission::Publish, Permission::Consume];
const MANAGE: &[Permission] = &[Permission::Manage];
const ADMIN: &[Permission] = &[Permission::Admin];

macro_rules! methods {
    ($($service:literal: $($needs:ident { $($method:literal)+ })+;)+) => {
        [$($($((concat!("/", $service, "/", $method), $needs),)+)+)+]
    };
}

/// All methods. A test compares them with the descriptors.
pub(super) const METHODS: [Need; 43] = methods! {
    "bbq.v1.QueueService":
        PUBLISH { "Publish" }
        CONSUME { "Subscribe" "Receive" "Ack" "Nack" "Extend" }
        EITHER { "Transact" };
    "bbq.v1.AdminService":
        NONE { "GetServer" "GetQueue" "ListQueues" "ListTopics" "WatchStats" }
        MANAGE {
            "CreateQueue" "UpdateQueue" "DeleteQueue" "PurgeQueue" "PeekMessages" "ListLeases" "ExplainDelivery"
            "DeleteMessages" "PromoteMessages" "RedriveMessages"
            "CreateTopic" "DeleteTopic" "CreateBinding" "DeleteBinding"
        }
        ADMIN { "CreateToken" "ListTokens" "RotateToken" "RevokeToken" "Backup" };
    "bbq.v1.ClusterService":
        ADMIN { "GetCluster" "InviteNode" "TransferLeader" "RemoveNode" "JoinCluster" };
    "externalscaler.ExternalScaler":
        NONE { "IsActive" "StreamIsActive" "GetMetricSpec" "GetMetrics" };
    "grpc.health.v1.Health":
        NONE { "Check" "Watch" "List" };
};

/// Calls that the audit log has: those that change something besides messages on their way, and those that take out everything.
pub(super) const AUDITED: [&str; 20] = [
    "/bbq.v1.AdminService/CreateQueue",
    "/bbq.v1.AdminService/UpdateQueue",
    "/bbq.v1.AdminService/DeleteQueue",
    "/bbq.v1.AdminService/PurgeQueue",
    "/bbq.v1.AdminService/DeleteMessages",
    "/bbq.v1.AdminService/PromoteMessages",
    "/bbq.v1.AdminService/RedriveMessages",
    "/bbq.v1.AdminService/CreateTopic",
    "/bbq.v1.AdminService/DeleteTopic",
    "/bbq.v1.AdminService/CreateBinding",
    "/bbq.v1.AdminService/DeleteBinding",
    "/bbq.v1.AdminService/CreateToken",
    "/bbq.v1.AdminService/ListTokens",
    "/bbq.v1.AdminService/RotateToken",
    "/bbq.v1.AdminService/RevokeToken",
    "/bbq.v1.AdminService/Backup",
    "/bbq.v1.ClusterService/InviteNode",
    "/bbq.v1.ClusterService/TransferLeader",
    "/bbq.v1.ClusterService/RemoveNode",
    "/bbq.v1.ClusterService/JoinCluster",
];

/// Calls that may last: streams, and the one that waits. They end with their token.
pub(super) const LASTING: [&str; 5] = [
    "/bbq.v1.QueueService/Subscribe",
    "/bbq.v1.QueueService/Receive",
    "/bbq.v1.AdminService/RedriveMessages",
    "/bbq.v1.AdminService/WatchStats",
    "/bbq.v1.AdminService/Backup",
];

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::{ADMIN, AUDITED, LASTING, MANAGE, METHODS};
    use crate::service::proto;

    /// Those that only look are called again and again by whoever has the web page open.
    #[test]
    fn calls_of_managers_are_audited_unless_they_only_look() {
        let looks = ["PeekMessages", "ListLeases", "ExplainDelivery", "GetCluster"];
        for (path, needs) in METHODS {
            let is_administrative =
                [MANAGE, ADMIN].contains(&needs) && !looks.iter().any(|name| path.ends_with(name));
            assert_eq!(AUDITED.contains(&path), is_administrative, "{path}");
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
                let lasts = method.server_streaming() || method.name() == "Receive";
                assert_eq!(LASTING.contains(&path.as_str()), lasts, "{path}");
            }
        }
    }
}
