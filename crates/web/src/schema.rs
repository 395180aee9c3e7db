//! Converts any API message between protobuf and its canonical JSON form, using the descriptors.

use bbq_api::proto;
use bytes::Bytes;
use prost_reflect::{
    DescriptorError, DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde_json::Value;
use tonic::Status;

use crate::bounds;
use crate::escape::DeferredEscapes;

/// The descriptors of the services and of the error details.
pub(super) struct Schema {
    services: [DescriptorPool; 4],
    details: DescriptorPool,
}

impl Schema {
    pub(super) fn new() -> Result<Self, DescriptorError> {
        Ok(Self {
            services: [
                DescriptorPool::decode(proto::DESCRIPTORS)?,
                DescriptorPool::decode(tonic_health::pb::FILE_DESCRIPTOR_SET)?,
                DescriptorPool::decode(tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET)?,
                DescriptorPool::decode(tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET)?,
            ],
            details: DescriptorPool::decode(tonic_types::pb::FILE_DESCRIPTOR_SET)?,
        })
    }

    /// Looks up a path such as `/bbq.v1.AdminService/ListQueues`.
    pub(super) fn method(&self, path: &str) -> Option<MethodDescriptor> {
        let (service, method) = path.strip_prefix('/')?.split_once('/')?;
        let service = self.services.iter().find_map(|pool| pool.get_service_by_name(service))?;
        service.methods().find(|candidate| candidate.name() == method)
    }

    /// Converts an error detail to JSON, if its type is known.
    pub(super) fn error_detail_to_json(&self, name: &str, bytes: &[u8]) -> Option<Value> {
        let message = DynamicMessage::decode(self.details.get_message_by_name(name)?, bytes).ok()?;
        serde_json::to_value(&message).ok()
    }
}

/// Converts a JSON request to a length-prefixed gRPC message.
///
/// An unknown name is refused in every call. It is usually a typing error, and without its number it could not be
/// forwarded to a leader that knows it.
pub(super) fn json_to_grpc_message(descriptor: &MessageDescriptor, json: Bytes) -> Result<Bytes, Status> {
    let invalid = |error| bounds::explain(descriptor, &json, &error);
    let mut parser = serde_json::Deserializer::from_slice(&json);
    let message = DynamicMessage::deserialize(descriptor.clone(), &mut parser).map_err(invalid)?;
    parser.end().map_err(invalid)?;
    // Frees two copies of a large request before the next one is made.
    drop(parser);
    drop(json);
    Ok(bbq_api::local::encode(&message))
}

/// Converts a response to JSON with [`DeferredEscapes`]. The result starts with `prefix_len` zero bytes that
/// the caller fills in.
///
/// Returns `None` if `bytes` does not match the descriptor, as can happen if the leader runs another version.
pub(super) fn protobuf_to_json(
    descriptor: MessageDescriptor,
    bytes: &[u8],
    prefix_len: usize,
) -> Option<Vec<u8>> {
    let message = DynamicMessage::decode(descriptor, bytes).ok()?;
    let mut json = vec![0; prefix_len];
    message
        .serialize_with_options(
            &mut serde_json::Serializer::with_formatter(&mut json, DeferredEscapes),
            &SerializeOptions::new(),
        )
        .ok()?;
    Some(json)
}

#[cfg(test)]
mod tests {
    use bbq_api::reason::Reason;

    use super::*;

    #[test]
    fn an_unknown_name_in_json_is_refused_with_the_known_names() {
        let schema = Schema::new().unwrap();
        for (method, json, start) in [
            (
                "QueueService/Publish",
                r#"{"queue": "jobs", "body": "aGk="}"#,
                r#"request: bbq.v1.PublishRequest has no field "body"; use queue, topic, routingKey, messages, "#,
            ),
            (
                "QueueService/Publish",
                r#"{"messages": [{"attributes": {"any": "name"}}, {"data": ""}]}"#,
                r#"messages: bbq.v1.Message has no field "data"; use body, attributes, "#,
            ),
            (
                "AdminService/GetServer",
                r#"{"verbose": true}"#,
                r#"request: bbq.v1.GetServerRequest has no field "verbose"; send {}"#,
            ),
            (
                "AdminService/CreateQueue",
                r#"{"settings": {"ordering": "FIFO"}}"#,
                r#"ordering: bbq.v1.Ordering has no value "FIFO"; use ORDERING_UNSPECIFIED, ORDERING_UNORDERED, "#,
            ),
        ] {
            let input = schema.method(&format!("/bbq.v1.{method}")).unwrap().input();
            let small = json_to_grpc_message(&input, json.into()).unwrap_err();
            let large =
                bounds::check(&input, format!("{json:10000}").as_bytes(), bounds::TEST_BOUNDS).unwrap_err();
            for status in [small, large] {
                assert_eq!(Reason::from_status(&status), Some(Reason::UnknownField), "{status}");
                assert!(status.message().starts_with(start), "{status}");
            }
        }
    }
}
