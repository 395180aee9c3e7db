/** The code generated from the protobuf API, for `client.admin` and for custom clients. */

export * from "./gen/bbq/v1/admin_service_pb.js";
export * from "./gen/bbq/v1/cluster_service_pb.js";
export * from "./gen/bbq/v1/message_pb.js";
export * from "./gen/bbq/v1/queue_pb.js";
export * from "./gen/bbq/v1/queue_service_pb.js";
