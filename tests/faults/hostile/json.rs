//! JSON values and batches of the largest size, which would expand in their conversion or in an error.
//!
//! The fields are enumerated from the service descriptors, so new ones are covered automatically.

use bbq_api::proto::DESCRIPTORS;
use bbq_harness::Server;
use bbq_harness::memory::peak_mib;
use bbq_harness::wire_h1::{Http1, json_call};
use futures_util::future::join_all;
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor, MethodDescriptor};

use super::{attack, scale, tenant};

/// The size of a value, just below the default limit on a request.
const VALUE_BYTES: usize = 16_000_000;

/// A request for each place at which `message` can have a value. `@` marks the place.
fn templates(message: &MessageDescriptor) -> Vec<String> {
    let mut found = vec!["@".to_owned()];
    // In JSON, these are strings.
    if message.package_name() == "google.protobuf" {
        return found;
    }
    for field in message.fields() {
        let mut values = match field.kind() {
            _ if field.is_map() => vec!["@".to_owned(), r#"{"key":@}"#.to_owned()],
            Kind::Message(inner) => templates(&inner),
            _ => vec!["@".to_owned()],
        };
        if field.is_list() {
            values = values.iter().map(|item| format!("[{item}]")).chain(["@".to_owned()]).collect();
        }
        found.extend(values.iter().map(|value| format!(r#"{{"{}":{value}}}"#, field.json_name())));
    }
    found
}

/// A field mask, a string that grows sixfold when it is quoted, a key, a list and a number.
fn values() -> [String; 5] {
    let fill = |item: &str| item.repeat(VALUE_BYTES / item.len());
    [
        format!(r#""{}a""#, fill("a,")),
        format!(r#""\n{}""#, fill("\x7f")),
        format!(r#"{{"\n{}":1}}"#, fill("\x7f")),
        format!("[{}1]", fill("{},")),
        fill("1"),
    ]
}

/// Sends each of `values` to the places that `is_wanted` selects.
async fn send_all(server: &Server, values: &[String], is_wanted: impl Fn(&MethodDescriptor, &str) -> bool) {
    let token = server.profile().token.unwrap();
    let mut connection = Http1::connect(server, server.address).await.unwrap();
    let pool = DescriptorPool::decode(DESCRIPTORS).unwrap();
    let mut places = 0;
    for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
        let name = format!("{}/{}", method.parent_service().name(), method.name());
        for template in templates(&method.input()).iter().filter(|template| is_wanted(&method, template)) {
            places += 1;
            for value in values {
                let mut body = template.replace('@', value).into_bytes();
                let mut request = json_call(&name, &token, "");
                if method.is_server_streaming() {
                    body = [&[0][..], &u32::try_from(body.len()).unwrap().to_be_bytes(), &body].concat();
                    request.headers_mut().insert("content-type", "application/connect+json".parse().unwrap());
                }
                let response = connection.send(request.map(|_| &body[..])).await.unwrap();
                let text = String::from_utf8_lossy(response.body());
                let reasons = ["INVALID_FIELD", "UNKNOWN_FIELD", "LIMIT_EXCEEDED", "REQUEST_TOO_LARGE"];
                assert!(reasons.iter().any(|reason| text.contains(reason)), "{name} {template}: {text:.500}");
                assert!(text.len() < 16 << 10, "{name} {template}: {text:.500}");
            }
        }
    }
    assert!(places > 0);
    println!("{} values in each of {places} places", values.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_mask_and_a_string_for_a_list_stay_within_the_memory() {
    attack("JSON that expands", &[], async |server: &Server| {
        let places = [("UpdateQueue", r#"{"updateMask":@}"#), ("Publish", r#"{"messages":@}"#)];
        send_all(server, &values()[..2], |method, template| places.contains(&(method.name(), template)))
            .await;
    })
    .await;
}

/// Sends a publish of `messages` on each of 16 connections, several times. Each must be refused with `expected`.
async fn send_batches(server: &Server, messages: &str, expected: &str) {
    let (_, token) = tenant(server, "batches").await;
    let body = format!(r#"{{"queue":"batches","messages":[{messages}]}}"#);
    let send = async || {
        let mut connection = Http1::connect(server, server.address).await.unwrap();
        for _ in 0..2 * scale() {
            let response = connection.send(json_call("QueueService/Publish", &token, &body)).await.unwrap();
            let text = String::from_utf8_lossy(response.body());
            // On a busy machine, a request may wait too long for its turn.
            assert!(text.contains(expected) || text.contains("TOO_MANY_UPLOADS"), "{text:.500}");
        }
    };
    join_all((0..16).map(|_| send())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_batches_on_many_connections_stay_within_the_memory() {
    attack("oversized JSON batches", &[], async |server: &Server| {
        let messages = vec![r#"{"body":"aGk="}"#; 49_000].join(",");
        send_batches(server, &messages, "has 49000 items, the limit is 10000 (limits.batch_items)").await;
        // The requests take 12 MiB. Converting them would add about 100 MiB.
        let peak = peak_mib(server);
        assert!(peak < 64, "the server's peak is {peak} MiB");
    })
    .await;
}

mod slow {
    use super::*;

    /// Only the service can refuse these, so each is converted.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_batches_that_expand_most_stay_within_the_memory() {
        attack("JSON batches that expand", &[], async |server: &Server| {
            let message =
                r#"{"attributes":{"a":"","b":"","c":"","d":""},"delay":"1s","kind":"a","priority":999}"#;
            send_batches(server, &vec![message; 10_000].join(","), "messages[0].priority").await;
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_largest_values_in_every_field_stay_within_the_memory() {
        attack("the largest JSON values in every field", &[], async |server: &Server| {
            // All methods take 30 GB, which needs an optimised server.
            send_all(server, &values(), |method, _| scale() > 1 || method.name() == "Ack").await;
        })
        .await;
    }
}
