//! JSON values of the largest size, which would expand in their conversion or in an error.
//!
//! The fields are enumerated from the service descriptors, so new ones are covered automatically.

use bbq_api::proto::DESCRIPTORS;
use bbq_harness::Server;
use bbq_harness::wire_h1::{Http1, json_call};
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor, MethodDescriptor};

use super::{attack, scale};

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

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_largest_values_in_every_field_stay_within_the_memory() {
        attack("the largest JSON values in every field", &[], async |server: &Server| {
            // All methods take 30 GB, which needs an optimised server.
            send_all(server, &values(), |method, _| scale() > 1 || method.name() == "Ack").await;
        })
        .await;
    }
}
