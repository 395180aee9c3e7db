//! Checks that a request is a gRPC call before it reaches the service, on HTTP/3 and HTTP/2 alike.
//!
//! Other requests get an HTTP error status, as gRPC's PROTOCOL-HTTP2 document recommends.

use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt as _;
use tower_service::Service;

use super::BoxError;

const GRPC_CONTENT_TYPE: &str = "application/grpc";

/// The response to a non-gRPC request: 405 for a method other than POST, 415 for another content type.
pub(super) fn reject_non_grpc<B>(request: &Request<B>) -> Option<Response<Body>> {
    if request.method() != Method::POST {
        let mut response = empty_response(StatusCode::METHOD_NOT_ALLOWED);
        response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("POST"));
        return Some(response);
    }
    if !is_grpc(request.headers()) {
        return Some(empty_response(StatusCode::UNSUPPORTED_MEDIA_TYPE));
    }
    None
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

fn empty_response(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

/// Calls `service` if the request is gRPC. A service error becomes a gRPC status.
pub(super) async fn call<S>(service: S, request: Request<Body>) -> Response<Body>
where
    S: Service<Request<Body>, Response = Response<Body>, Error: Into<BoxError>>,
{
    if let Some(rejection) = reject_non_grpc(&request) {
        return rejection;
    }
    service.oneshot(request).await.unwrap_or_else(|error| Status::from_error(error.into()).into_http())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(method: Method, content_type: Option<&str>) -> Option<u16> {
        let mut request = Request::new(());
        *request.method_mut() = method;
        if let Some(value) = content_type {
            request.headers_mut().insert(header::CONTENT_TYPE, value.parse().unwrap());
        }
        reject_non_grpc(&request).map(|response| response.status().as_u16())
    }

    #[test]
    fn only_grpc_posts_are_accepted() {
        assert_eq!(status(Method::POST, Some("application/grpc")), None);
        assert_eq!(status(Method::POST, Some("application/grpc+proto")), None);
        assert_eq!(status(Method::POST, Some("application/grpc; charset=utf-8")), None);
        assert_eq!(status(Method::POST, Some("application/grpc-web")), Some(415));
        assert_eq!(status(Method::POST, Some("application/json")), Some(415));
        assert_eq!(status(Method::POST, None), Some(415));
        assert_eq!(status(Method::GET, Some("application/grpc")), Some(405));
    }
}
