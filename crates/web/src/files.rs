//! Serves the static files in `web/`.
//!
//! A release build embeds them in the binary. A debug build reads them from disk on each request.

use std::fmt::Write as _;

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use rust_embed::{Embed, EmbeddedFile};
use tonic::body::Body;

#[derive(Embed)]
#[folder = "../../web/"]
struct Files;

/// Serves the requested file. Browsers revalidate it on every load with its ETag.
pub(super) fn serve<B>(request: &Request<B>) -> Response<Body> {
    let name = match request.uri().path() {
        "/" => "index.html",
        path => path.trim_start_matches('/'),
    };
    let Some(file) = Files::get(name) else { return empty_response(StatusCode::NOT_FOUND) };
    let etag = etag(&file);
    let is_cached = request.headers().get(IF_NONE_MATCH).is_some_and(|cached_etag| *cached_etag == etag);
    let mut response = match (is_cached, request.method()) {
        (true, _) => empty_response(StatusCode::NOT_MODIFIED),
        (false, &Method::HEAD) => empty_response(StatusCode::OK),
        (false, _) => Response::new(Body::new(Full::new(Bytes::from(file.data.into_owned())))),
    };
    let headers = response.headers_mut();
    headers.insert(ETAG, etag);
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type(name)));
    response
}

fn etag(file: &EmbeddedFile) -> HeaderValue {
    let mut etag = String::from("\"");
    for byte in file.metadata.sha256_hash() {
        // Writing to a `String` cannot fail.
        let _ = write!(etag, "{byte:02x}");
    }
    etag.push('"');
    HeaderValue::from_str(&etag).unwrap_or(HeaderValue::from_static("\"\""))
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit_once('.').map_or("", |(_, extension)| extension) {
        "html" => "text/html; charset=utf-8",
        "js" | "mjs" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "json" | "map" => "application/json",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        "ico" => "image/x-icon",
        "woff2" => "font/woff2",
        _ => "text/plain; charset=utf-8",
    }
}

fn empty_response(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}
