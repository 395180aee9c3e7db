//! Encodes results and errors for the JSON protocol and the Query protocol.
//!
//! An action returns the tree of the JSON protocol. For the Query protocol, its lists and maps are flattened
//! into repeated XML elements.

use std::borrow::Cow;

use bbq_limits::Permit;
use bbq_types::Owner;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use http_body_util::Full;
use serde_json::{Value, json};
use tonic::body::Body;

use super::error::{Error, ErrorKind};
use super::input::Protocol;

const XML_DECLARATION: &str = r#"<?xml version="1.0"?>"#;
const XML_NAMESPACE: &str = "http://queue.amazonaws.com/doc/2012-11-05/";

/// Builds a result. Fields that are null or empty are left out, as Amazon does; some clients take an empty
/// list for one item.
pub(super) fn object<const N: usize>(fields: [(&str, Value); N]) -> Value {
    let is_present = |(_, value): &(&str, Value)| match value {
        Value::Null => false,
        Value::Array(items) => !items.is_empty(),
        Value::Object(entries) => !entries.is_empty(),
        Value::Bool(_) | Value::Number(_) | Value::String(_) => true,
    };
    fields.into_iter().filter(is_present).collect()
}

/// Formats 128 bits as a UUID of version 4.
pub(super) fn uuid(bits: u128) -> String {
    let text = format!("{:032x}", bits & !(0xf << 76 | 0x3 << 62) | 0x4 << 76 | 0x2 << 62);
    [&text[..8], &text[8..12], &text[12..16], &text[16..20], &text[20..]].join("-")
}

/// The response with the result of `action`, which is null if the action has none.
pub(super) fn response(
    protocol: Protocol,
    action: &str,
    mut result: Value,
    permit: Option<Permit<Owner>>,
) -> Response<Body> {
    let request_id = uuid(rand::random());
    let text = match protocol {
        Protocol::Json if result.is_null() => b"{}".to_vec(),
        Protocol::Json => serde_json::to_vec(&result).unwrap_or_default(),
        Protocol::Query => {
            let mut xml = format!(r#"{XML_DECLARATION}<{action}Response xmlns="{XML_NAMESPACE}">"#);
            write_element(&mut xml, action, &format!("{action}Result"), &result);
            write_element(&mut xml, action, "ResponseMetadata", &json!({ "RequestId": request_id }));
            (xml + "</" + action + "Response>").into_bytes()
        }
        Protocol::QueryJson => {
            if let Some(messages) = result.as_object_mut().and_then(|fields| fields.remove("Messages")) {
                result["messages"] = messages;
            }
            let metadata = json!({ "RequestId": request_id });
            let fields = json!({ format!("{action}Result"): result, "ResponseMetadata": metadata });
            json!({ format!("{action}Response"): fields }).to_string().into_bytes()
        }
    };
    build(protocol, StatusCode::OK, request_id, Bytes::from_owner(Reserved { text, _permit: permit }))
}

pub(super) fn error_response(protocol: Protocol, Error { kind, message, .. }: &Error) -> Response<Body> {
    let request_id = uuid(rand::random());
    let fault = if kind.is_sender_fault() { "Sender" } else { "Receiver" };
    let text = match protocol {
        Protocol::Json => {
            json!({ "__type": format!("com.amazonaws.sqs#{}", kind.shape()), "message": message }).to_string()
        }
        Protocol::QueryJson => {
            let error = json!({ "Type": fault, "Code": kind.code(), "Message": message });
            json!({ "Error": error, "RequestId": request_id }).to_string()
        }
        Protocol::Query => {
            let message = match kind {
                ErrorKind::QueueDoesNotExist => "The specified queue does not exist for this wsdl version.",
                _ => message,
            };
            format!(
                "{XML_DECLARATION}<ErrorResponse xmlns=\"{XML_NAMESPACE}\"><Error><Type>{fault}</Type><Code>{}\
                 </Code><Message>{}</Message><Detail/></Error><RequestId>{request_id}</RequestId></ErrorResponse>",
                kind.code(),
                escape(message),
            )
        }
    };
    let mut response = build(protocol, kind.status(), request_id, text.into());
    // SDKs report this code, so that programs see the same one in both protocols.
    if let (Protocol::Json, Ok(code)) = (protocol, HeaderValue::try_from(format!("{};{fault}", kind.code())))
    {
        response.headers_mut().insert("x-amzn-query-error", code);
    }
    response
}

/// Amazon's response to a GET without an action.
pub(super) fn unknown_operation() -> Response<Body> {
    build(Protocol::Query, StatusCode::NOT_FOUND, uuid(rand::random()), "<UnknownOperationException/>".into())
}

/// A response's text with its reservation, which thus lasts until the socket has taken the last byte.
struct Reserved {
    text: Vec<u8>,
    _permit: Option<Permit<Owner>>,
}

impl AsRef<[u8]> for Reserved {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

fn build(protocol: Protocol, status: StatusCode, request_id: String, text: Bytes) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(text)));
    *response.status_mut() = status;
    let content_type = match protocol {
        Protocol::Json => "application/x-amz-json-1.0",
        Protocol::Query => "text/xml",
        Protocol::QueryJson => "application/json",
    };
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    if let Ok(request_id) = HeaderValue::try_from(request_id) {
        response.headers_mut().insert("x-amzn-requestid", request_id);
    }
    response
}

fn write_element(xml: &mut String, action: &str, name: &str, value: &Value) {
    let map_entry = match name {
        "Attributes" => Some(("Attribute", "Name")),
        "MessageAttributes" => Some(("MessageAttribute", "Name")),
        "Tags" => Some(("Tag", "Key")),
        _ => None,
    };
    match (value, map_entry) {
        (Value::Null, _) => {}
        (Value::Array(items), _) => {
            let item_name = match name {
                "Messages" => "Message".to_owned(),
                "QueueUrls" | "queueUrls" => "QueueUrl".to_owned(),
                "Failed" => "BatchResultErrorEntry".to_owned(),
                _ => format!("{action}ResultEntry"),
            };
            for item in items {
                write_element(xml, action, &item_name, item);
            }
        }
        (Value::Object(entries), Some((entry_name, key_name))) => {
            for (key, value) in entries {
                enclose(xml, entry_name, |xml| {
                    enclose(xml, key_name, |xml| xml.push_str(&escape(key)));
                    write_element(xml, action, "Value", value);
                });
            }
        }
        (Value::Object(fields), None) if fields.is_empty() => xml.extend(["<", name, "/>"]),
        (Value::Object(fields), None) => {
            enclose(xml, name, |xml| {
                for (name, value) in fields {
                    write_element(xml, action, name, value);
                }
            });
        }
        (Value::String(text), _) => enclose(xml, name, |xml| xml.push_str(&escape(text))),
        (Value::Bool(_) | Value::Number(_), _) => enclose(xml, name, |xml| xml.push_str(&value.to_string())),
    }
}

fn enclose(xml: &mut String, name: &str, write_content: impl FnOnce(&mut String)) {
    xml.extend(["<", name, ">"]);
    write_content(xml);
    xml.extend(["</", name, ">"]);
}

/// Whether XML 1.0 can represent the character. SQS allows no others in a message.
pub(super) fn is_xml_char(character: char) -> bool {
    !matches!(character, '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\u{fffe}' | '\u{ffff}')
}

/// Escapes text for XML. A parser would turn a bare carriage return into a line feed, and the message's MD5
/// would no longer match. Characters that XML lacks can only be in labels and errors, and are replaced.
fn escape(text: &str) -> Cow<'_, str> {
    let escaped = quick_xml::escape::escape(text);
    if escaped.chars().all(|character| character != '\r' && is_xml_char(character)) {
        return escaped;
    }
    escaped.replace('\r', "&#xD;").replace(|character| !is_xml_char(character), "\u{fffd}").into()
}
