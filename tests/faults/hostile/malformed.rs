//! Malformed requests: invalid protobuf in every field, decoding bombs, and false length prefixes.
//!
//! The fields are enumerated from the service descriptors, so new ones are covered automatically.

use std::collections::{BTreeMap, BTreeSet};

use bbq_api::proto::DESCRIPTORS;
use bbq_harness::frames::{self, DATA, head};
use bbq_harness::wire_h3::Raw;
use bbq_harness::{Server, raw, within};
use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::StreamExt as _;
use http::uri::PathAndQuery;
use prost::Message as _;
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::{attack, scale};

/// A codec that passes messages through as raw bytes.
#[derive(Clone, Copy, Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, input: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(input.copy_to_bytes(input.remaining())))
    }
}

/// A client that sends arbitrary bytes as requests, with the admin token.
#[derive(Clone)]
struct Caller {
    channel: Channel,
    token: String,
}

impl Caller {
    async fn connect(server: &Server) -> Self {
        let token = format!("Bearer {}", server.profile().token.unwrap());
        Self { channel: raw::channel(server).await, token }
    }

    /// Makes a call and returns its first response.
    async fn call(&self, path: &str, body: impl Into<Bytes>) -> Result<Option<Bytes>, Status> {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone()).max_encoding_message_size(usize::MAX);
        within("a connection", grpc.ready()).await.unwrap();
        let mut request = Request::new(body.into());
        request.metadata_mut().insert("authorization", self.token.parse().unwrap());
        // A streaming call that accepts the request would otherwise never end.
        request.set_timeout(std::time::Duration::from_millis(300));
        let path = PathAndQuery::try_from(path).unwrap();
        let mut response =
            within(path.as_str(), grpc.server_streaming(request, path.clone(), RawCodec)).await?.into_inner();
        within(path.as_str(), response.message()).await
    }
}

/// All message types, by fully qualified name with a leading dot.
fn messages(set: &FileDescriptorSet) -> BTreeMap<String, DescriptorProto> {
    let mut found = BTreeMap::new();
    let mut pending: Vec<_> = set
        .file
        .iter()
        .flat_map(|file| {
            file.message_type.iter().map(move |message| (format!(".{}", file.package()), message))
        })
        .collect();
    while let Some((within, message)) = pending.pop() {
        let name = format!("{within}.{}", message.name());
        pending.extend(message.nested_type.iter().map(|nested| (name.clone(), nested)));
        found.insert(name, message.clone());
    }
    found
}

/// The path and the request type of every method.
fn calls(set: &FileDescriptorSet) -> Vec<(String, String)> {
    let services =
        set.file.iter().flat_map(|file| file.service.iter().map(move |service| (file.package(), service)));
    let calls = services.flat_map(|(package, service)| {
        service.method.iter().map(move |method| {
            let path = format!("/{package}.{}/{}", service.name(), method.name());
            (path, method.input_type().to_owned())
        })
    });
    let calls: Vec<_> = calls.collect();
    assert!(calls.len() > 20, "expected the methods of both services");
    calls
}

/// A message nested in a request: the field numbers that lead to it, and its own field numbers.
struct NestedMessage {
    field_path: Vec<u64>,
    name: String,
    fields: Vec<u64>,
}

fn number(field: &FieldDescriptorProto) -> u64 {
    u64::try_from(field.number()).unwrap()
}

/// Lists the request and every message nested in it. Recursive types are visited once.
fn nested_messages(messages: &BTreeMap<String, DescriptorProto>, request: &str) -> Vec<NestedMessage> {
    let mut found = Vec::new();
    let mut pending = vec![(Vec::new(), vec![request.to_owned()])];
    while let Some((field_path, names)) = pending.pop() {
        let name = names.last().unwrap().clone();
        let message = messages.get(&name).unwrap_or_else(|| panic!("{name} is not described"));
        for field in &message.field {
            let inner = field.type_name().to_owned();
            if field.r#type() == Type::Message && !names.contains(&inner) {
                let inner_path = [field_path.as_slice(), &[number(field)]].concat();
                pending.push((inner_path, [names.as_slice(), &[inner]].concat()));
            }
        }
        found.push(NestedMessage { field_path, name, fields: message.field.iter().map(number).collect() });
    }
    found
}

/// Wraps `bytes` in one length-delimited field for each number in `field_path`, outermost first.
fn wrap(field_path: &[u64], bytes: Vec<u8>) -> Vec<u8> {
    field_path.iter().rev().fold(bytes, |inner, field| {
        [varint(field << 3 | 2), varint(u64::try_from(inner.len()).unwrap()), inner].concat()
    })
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    while value >= 0x80 {
        out.push(u8::try_from(value & 0x7f).unwrap() | 0x80);
        value >>= 7;
    }
    out.push(u8::try_from(value).unwrap());
    out
}

/// Malformed or mistyped encodings of one field.
fn malformed(field: u64) -> Vec<Vec<u8>> {
    let tagged = |raw_client: u64, rest: &[u8]| [varint(field << 3 | raw_client), rest.to_vec()].concat();
    let nested = (0..300).fold(Vec::new(), |inner: Vec<u8>, _| {
        [varint(field << 3 | 2), varint(u64::try_from(inner.len()).unwrap()), inner].concat()
    });
    vec![
        tagged(0, &[0xff; 11]),
        tagged(0, &varint(u64::MAX)),
        tagged(1, &[1; 8]),
        tagged(1, &[1; 3]),
        tagged(2, &[5, 0xff, 0xfe, 0xfd, 0xfc, 0xfb]),
        tagged(2, &[100, 1, 2, 3]),
        tagged(2, &varint(1 << 62)),
        tagged(2, &[1, 0]),
        tagged(3, &[]),
        tagged(4, &[]),
        tagged(5, &[1; 4]),
        tagged(7, &[]),
        tagged(3, &[]).repeat(200),
        nested,
    ]
}

/// Requests that are small on the wire and large in memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_bombs_are_rejected_before_decoding() {
    attack("message bombs", &[], async |server: &Server| {
        let caller = Caller::connect(server).await;
        let set = FileDescriptorSet::decode(DESCRIPTORS).unwrap();
        let messages = messages(&set);
        let calls = calls(&set);
        let field = |call: &str, name: &str| {
            let (_, request) = calls.iter().find(|(path, _)| path.ends_with(call)).unwrap();
            let field = messages[request].field.iter().find(|field| field.name() == name).unwrap();
            u8::try_from(field.number()).unwrap() << 3 | 2
        };
        let many = (16 << 20) / 2 - 100;
        let within_publish = [field("/Publish", "messages"), 0].repeat(many);
        let within_ack = [field("/Ack", "receipts"), 0].repeat(many);
        let nested = |field: u8, inner: &[u8]| {
            [vec![field], varint(u64::try_from(inner.len()).unwrap()), inner.to_vec()].concat()
        };
        let within_transact = [
            nested(field("/Transact", "acks"), &within_ack[..many]),
            nested(field("/Transact", "publishes"), &within_publish[..many]),
        ]
        .concat();
        let large = vec![0; 17 << 20];
        for _ in 0..scale() {
            let bombs = [
                ("/bbq.v1.QueueService/Publish", &within_publish),
                ("/bbq.v1.QueueService/Ack", &within_ack),
                ("/bbq.v1.QueueService/Nack", &within_ack),
                ("/bbq.v1.QueueService/Extend", &within_ack),
                ("/bbq.v1.QueueService/Transact", &within_transact),
                ("/bbq.v1.QueueService/Publish", &large),
            ];
            let tasks = bombs.map(|(path, body)| {
                let caller = caller.clone();
                let body = Bytes::from(body.clone());
                tokio::spawn(async move { (path, caller.call_without_deadline(path, body).await) })
            });
            for bomb in tasks {
                let (path, outcome) = within("a response", bomb).await.unwrap();
                let status = outcome.expect_err(path);
                let refused = [Code::ResourceExhausted, Code::InvalidArgument, Code::OutOfRange];
                assert!(refused.contains(&status.code()), "{path}: {status}");
            }
        }
    })
    .await;
}

impl Caller {
    /// Like `call`, but without a deadline.
    async fn call_without_deadline(&self, path: &str, body: Bytes) -> Result<Option<Bytes>, Status> {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone()).max_encoding_message_size(usize::MAX);
        within("a connection", grpc.ready()).await.unwrap();
        let mut request = Request::new(body);
        request.metadata_mut().insert("authorization", self.token.parse().unwrap());
        grpc.server_streaming(request, PathAndQuery::try_from(path).unwrap(), RawCodec)
            .await?
            .into_inner()
            .message()
            .await
    }
}

/// The prefix declares 1 GiB, or compression that was not negotiated.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_message_prefix_is_rejected_without_waiting_for_the_body() {
    attack("invalid message prefixes", &[], async |server: &Server| {
        let token = format!("Bearer {}", server.profile().token.unwrap());
        let call = frames::call_with("/bbq.v1.QueueService/Publish", &[("authorization", &token)]);
        let raw = Raw::connect(server).await;
        for n in 0..100 * scale() {
            let (mut send, mut recv) = within("a stream", raw.connection.open_bi()).await.unwrap();
            // The gRPC prefix: uncompressed and 1 GiB, or compressed and short.
            let message = if n % 2 == 0 { [0, 0x40, 0, 0, 0] } else { [1, 0, 0, 0, 4] };
            let bytes = [call.clone(), head(DATA, 1 << 31), message.to_vec()].concat();
            send.write_all(&bytes).await.unwrap();
            let response = within("a response", recv.read_to_end(1 << 16)).await;
            assert!(response.is_ok_and(|response| !response.is_empty()), "expected a status before the body");
        }
    })
    .await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn invalid_protobuf_in_every_field_is_answered() {
        attack("invalid protobuf in every field", &[], async |server: &Server| {
            let caller = Caller::connect(server).await;
            let set = FileDescriptorSet::decode(DESCRIPTORS).unwrap();
            let messages = messages(&set);
            let mut seen = BTreeSet::new();
            let mut fields = 0;
            let mut bodies = Vec::new();
            for (path, request) in calls(&set) {
                for nested in nested_messages(&messages, &request) {
                    fields += nested.fields.len();
                    for encoding in
                        nested.fields.into_iter().chain([0, 100, (1 << 29) - 1]).flat_map(malformed)
                    {
                        bodies.push((path.clone(), wrap(&nested.field_path, encoding)));
                    }
                    seen.insert(nested.name);
                }
            }
            for name in
                ["Message", "Message.AttributesEntry", "QueueSettings", "RetryBackoff", "Binding", "Grant"]
            {
                assert!(seen.contains(&format!(".bbq.v1.{name}")), "{name} is not among {seen:?}");
            }
            let tried = bodies.len();
            let accepted = futures_util::stream::iter(bodies)
                .map(async |(path, body)| match caller.call(&path, body.clone()).await {
                    Ok(_) => 1,
                    Err(status) => {
                        assert!(!status.message().contains("panic"), "{path}: {status}: {body:?}");
                        assert_ne!(status.code(), Code::Unknown, "{path}: {status}: {body:?}");
                        0
                    }
                })
                .buffer_unordered(16)
                .fold(0, async |accepted, one| accepted + one)
                .await;
            println!(
                "invalid protobuf: {tried} requests for {fields} fields of {} messages, {accepted} accepted",
                seen.len()
            );
        })
        .await;
    }
}
