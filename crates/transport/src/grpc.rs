//! gRPC's content type, the weight of a call, and the status for an error of the service, on HTTP/3 and HTTP/2 alike.

use http::{HeaderMap, Request, Response, header};
use tonic::Status;
use tonic::body::Body;
use tower::{BoxError, ServiceExt as _};
use tower_service::Service;

const GRPC_CONTENT_TYPE: &str = "application/grpc";

/// The memory of an entry in a header map, beside its name and value, in bytes.
const FIELD_BYTES: usize = 128;
/// The memory for headers that the limits on calls allow for each call, in bytes.
const HEADER_BYTES_PER_CALL: usize = 8 << 10;

/// As how many calls a call with these headers counts: 1, unless its headers take much memory. A header list
/// of 16 KiB can have 500 fields, and then takes four times its size.
#[must_use]
pub fn call_weight(headers: &HeaderMap) -> u64 {
    let bytes: usize =
        headers.iter().map(|(name, value)| FIELD_BYTES + name.as_str().len() + value.len()).sum();
    1 + (bytes / HEADER_BYTES_PER_CALL) as u64
}

/// Whether the content type is `application/grpc`, alone or followed by a subtype (`+proto`) or parameters
/// (`;`). `application/grpc-web` is a different protocol, and does not match.
#[must_use]
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let Some(value) = headers.get(header::CONTENT_TYPE) else { return false };
    let bytes = value.as_bytes();
    bytes.len() >= GRPC_CONTENT_TYPE.len()
        && bytes[..GRPC_CONTENT_TYPE.len()].eq_ignore_ascii_case(GRPC_CONTENT_TYPE.as_bytes())
        && matches!(bytes.get(GRPC_CONTENT_TYPE.len()), None | Some(b'+' | b';' | b' '))
}

/// Calls `service`. A service error becomes a gRPC status.
pub(super) async fn call<S>(service: S, request: Request<Body>) -> Response<Body>
where
    S: Service<Request<Body>, Response = Response<Body>, Error: Into<BoxError>>,
{
    service.oneshot(request).await.unwrap_or_else(|error| Status::from_error(error.into()).into_http())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subtypes_and_parameters_are_grpc_but_grpc_web_is_not() {
        let accepts =
            |value: &str| is_grpc(&HeaderMap::from_iter([(header::CONTENT_TYPE, value.parse().unwrap())]));
        assert!(
            ["application/grpc", "application/grpc+proto", "application/grpc; charset=utf-8"]
                .into_iter()
                .all(accepts)
        );
        assert!(!["application/grpc-web", "application/json", ""].into_iter().any(accepts));
    }
}
