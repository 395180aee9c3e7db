//! The headers and trailers of a response. They fail if they are larger than the client accepts.

use bbq_http3::fields::{self, TooLarge};
use bbq_http3::{FieldLimit, FrameWriter};
use http::{HeaderMap, HeaderName, response};
use tonic::Status;

const STATUS_FIELDS: [HeaderName; 3] = [
    HeaderName::from_static("grpc-status"),
    HeaderName::from_static("grpc-message"),
    HeaderName::from_static("grpc-status-details-bin"),
];

pub(super) fn head(
    parts: &response::Parts,
    limit: &FieldLimit,
    writer: &mut FrameWriter,
) -> Result<(), TooLarge> {
    writer.push_headers(&fields::encode_response(parts.status, &parts.headers, limit.bytes())?);
    Ok(())
}

/// If they are too large, only the status goes out.
pub(super) fn trailers(
    trailers: &HeaderMap,
    limit: &FieldLimit,
    writer: &mut FrameWriter,
) -> Result<(), TooLarge> {
    let section = fields::encode_trailers(trailers, limit.bytes()).or_else(|error| {
        let status = trailers.get(&STATUS_FIELDS[0]).ok_or(error)?;
        fields::encode_trailers(
            &HeaderMap::from_iter([(STATUS_FIELDS[0].clone(), status.clone())]),
            limit.bytes(),
        )
    });
    writer.push_headers(&section?);
    Ok(())
}

/// A whole answer that consists of a status, in place of anything queued before.
pub(super) fn status(status: Status, limit: &FieldLimit, writer: &mut FrameWriter) -> Result<(), TooLarge> {
    writer.clear();
    let (mut parts, ()) = status.into_http::<()>().into_parts();
    let status = take_status(&mut parts.headers).unwrap_or_default();
    head(&parts, limit, writer)?;
    trailers(&status, limit, writer)
}

/// Moves the status of a trailers-only answer to where trailers go: Envoy with an HTTP/3 upstream turns trailers-only
/// answers into UNKNOWN, or hangs.
pub(super) fn take_status(headers: &mut HeaderMap) -> Option<HeaderMap> {
    if !headers.contains_key(&STATUS_FIELDS[0]) {
        return None;
    }
    let moved = STATUS_FIELDS.into_iter().filter_map(|name| headers.remove(&name).map(|value| (name, value)));
    Some(moved.collect())
}
