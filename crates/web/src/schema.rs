//! Converts any API message between protobuf and its canonical JSON form, using the descriptors.

use bbq_api::proto;
use bbq_api::reason::shortened;
use bbq_api::status::InvalidField;
use bytes::Bytes;
use prost_reflect::{
    DescriptorError, DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde_json::Value;
use tonic::Status;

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
    let invalid = |error| invalid_json(descriptor, &error);
    let mut parser = serde_json::Deserializer::from_slice(&json);
    let message = DynamicMessage::deserialize(descriptor.clone(), &mut parser).map_err(invalid)?;
    parser.end().map_err(invalid)?;
    // Frees two copies of a large request before the next one is made.
    drop(parser);
    drop(json);
    Ok(bbq_api::local::encode(&message))
}

pub(super) fn invalid_json(descriptor: &MessageDescriptor, error: &serde_json::Error) -> Status {
    let name = descriptor.full_name();
    let error = shortened(error.to_string());
    // Only the text tells prost-reflect's errors apart.
    if let Some(unknown) = error.strip_prefix("unrecognized ") {
        return InvalidField::unknown("request", &format!("the {unknown} of {name} (check its spelling)"))
            .into();
    }
    let problem = format!(
        "not valid JSON for {name}: {error}; send an object, with bytes in base64 and durations like \"90s\""
    );
    InvalidField::new("request", problem).into()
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
    fn an_unknown_name_in_json_is_refused() {
        let method = Schema::new().unwrap().method("/bbq.v1.AdminService/CreateQueue").unwrap();
        for json in [r#"{"settings": {"colour": 1}}"#, r#"{"settings": {"ordering": "colour"}}"#] {
            let status = json_to_grpc_message(&method.input(), json.into()).unwrap_err();
            assert_eq!(Reason::from_status(&status), Some(Reason::UnknownField), "{status}");
            assert!(status.message().contains("colour"), "{status}");
        }
    }
}
