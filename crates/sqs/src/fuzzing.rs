//! Fuzz targets for the SQS endpoint: its two protocols, and the signature.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use bbq_api::proto;
use http::Request;
use http::request::Parts;
use http_body_util::BodyExt as _;
use quick_xml::events::Event;
use serde::Deserialize;

use super::attributes::Changes;
use super::batch::BatchInput;
use super::error::Error;
use super::input::{Input, Protocol, TARGET_HEADER, Text};
use super::message::MessageAttributes;
use super::queue_config::{MESSAGE_BYTES_MAX, QueueConfig};
use super::send::{Outgoing, SendInput};
use super::signature::Signature;
use super::{move_tasks, output, policy, queues, receive};

/// 2026-01-01T00:00:00Z, when the requests of the corpus are signed.
const SIGNED_AT: Duration = Duration::from_secs(1_767_225_600);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AttributesInput {
    attributes: BTreeMap<String, Text>,
}

/// The body of a request in the JSON protocol.
pub fn json(bytes: &[u8]) {
    decode(Protocol::Json, bytes);
}

/// The body of a request in the Query protocol.
pub fn query(bytes: &[u8]) {
    decode(Protocol::Query, bytes);
}

fn decode(protocol: Protocol, bytes: &[u8]) {
    let (mut head, ()) = Request::new(()).into_parts();
    head.headers.insert(TARGET_HEADER, http::HeaderValue::from_static("AmazonSQS.SendMessage"));
    let input = match Input::read(protocol, &head, bytes.to_vec()) {
        Ok((_, input)) => input,
        Err(error) => return check_error(&error),
    };
    _ = input.clone().parse::<queues::QueueInput>();
    _ = input.clone().parse::<receive::ReceiveInput>();
    _ = input.clone().parse::<BatchInput<receive::ReceiptInput>>();
    _ = input.clone().parse::<policy::PermissionInput>();
    _ = input.clone().parse::<move_tasks::MoveTaskInput>();
    for is_fifo in [false, true] {
        if let Ok(AttributesInput { attributes }) = input.clone().parse() {
            Changes::for_new_queue(is_fifo).with(&attributes, is_fifo).err().iter().for_each(check_error);
        }
        let batch = input.clone().parse::<BatchInput<SendInput>>().ok().and_then(|batch| batch.entries);
        for message in batch.into_iter().flatten().map(Ok).chain([input.clone().parse()]) {
            message.and_then(|message| send(message, is_fifo)).err().iter().for_each(check_error);
        }
    }
}

/// Checks that the attributes of an accepted message survive being stored and loaded.
fn send(input: SendInput, is_fifo: bool) -> Result<(), Error> {
    let ordering = if is_fifo { proto::Ordering::ByKey } else { proto::Ordering::Unordered };
    let config = QueueConfig { ordering, message_bytes_max: MESSAGE_BYTES_MAX, ..QueueConfig::default() };
    let message = Outgoing::parse(input)?;
    message.check_queue_type(&config)?;
    let prepared = message.prepare(&config, None)?;
    let loaded = MessageAttributes::load(&prepared.message.attributes, |_| true);
    check_digest(loaded.md5().as_deref(), prepared.result["MD5OfMessageAttributes"].as_str());
    Ok(())
}

fn check_digest(loaded: Option<&str>, sent: Option<&str>) {
    assert_eq!(loaded, sent, "the attributes have changed");
}

/// An error repeats parts of the request, and must be well-formed XML nevertheless.
fn check_error(error: &Error) {
    let body = output::error_response(Protocol::Query, error).into_body().collect();
    let body =
        futures_util::FutureExt::now_or_never(body).and_then(Result::ok).expect("the body is in memory");
    let text = String::from_utf8(body.to_bytes().into()).expect("XML is UTF-8");
    assert!(text.chars().all(output::is_xml_char) && text.len() < 16 << 10, "{text}");
    let mut reader = quick_xml::Reader::from_str(&text);
    while reader.read_event().expect("the error is well formed") != Event::Eof {}
}

/// A request: its URL, then a header on each line, and after an empty line the body. None may verify, because
/// the secret is not the one that the corpus was signed with.
pub fn signature(bytes: &[u8]) {
    let mut lines = bytes.split(|&byte| byte == b'\n');
    let Some(head) = read_head(&mut lines) else { return };
    let verified = Signature::parse(&head, UNIX_EPOCH + SIGNED_AT)
        .and_then(|signature| signature.verify("unknown", &head, lines.next().unwrap_or_default()));
    check_error(&verified.expect_err("a signature was forged"));
}

fn read_head<'a>(lines: &mut impl Iterator<Item = &'a [u8]>) -> Option<Parts> {
    let mut request = Request::post(lines.next()?);
    for line in lines.take_while(|line| !line.is_empty()) {
        let mut parts = line.splitn(2, |&byte| byte == b':');
        request = request.header(parts.next()?, parts.next()?);
    }
    Some(request.body(()).ok()?.into_parts().0)
}
