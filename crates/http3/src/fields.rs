//! Converts requests, responses and trailers to and from field sections (RFC 9114 §4.2 and §4.3).
//!
//! In every function, `limit` is the largest section that the receiver accepts, in bytes as RFC 9114 §4.2.2
//! counts them. A larger section fails with [`TooLarge`] in encoding, and with a [`ReadError`] in decoding.

use bytes::Bytes;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, Version, header};

use super::qpack;
pub use super::qpack::TooLarge;
use super::reader::ReadError;

const REQUEST_PSEUDO_HEADERS: [&str; 4] = [":method", ":scheme", ":authority", ":path"];

/// Encodes the method, path and headers of `request`, with the scheme `https`.
pub fn encode_request<B>(request: &Request<B>, authority: &str, limit: u64) -> Result<Vec<u8>, TooLarge> {
    let path = request.uri().path_and_query().map_or("/", PathAndQuery::as_str);
    let values = [request.method().as_str(), "https", authority, path].map(str::as_bytes);
    qpack::encode(
        REQUEST_PSEUDO_HEADERS.into_iter().zip(values).chain(regular_fields(request.headers())),
        limit,
    )
}

pub fn encode_response(status: StatusCode, headers: &HeaderMap, limit: u64) -> Result<Vec<u8>, TooLarge> {
    qpack::encode([(":status", status.as_str().as_bytes())].into_iter().chain(regular_fields(headers)), limit)
}

pub fn encode_trailers(trailers: &HeaderMap, limit: u64) -> Result<Vec<u8>, TooLarge> {
    qpack::encode(regular_fields(trailers), limit)
}

fn regular_fields(headers: &HeaderMap) -> impl Iterator<Item = (&str, &[u8])> {
    headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes()))
}

/// Decodes a request's header section. `host` may replace `:authority`, but must not contradict it.
pub fn decode_request(section: Bytes, limit: u64) -> Result<Request<()>, ReadError> {
    let (pseudo, headers) = decode(section, REQUEST_PSEUDO_HEADERS, limit)?;
    build_request(pseudo, headers).ok_or(ReadError::Malformed)
}

fn build_request(
    [method, scheme, authority, path]: [Option<Bytes>; 4],
    headers: HeaderMap,
) -> Option<Request<()>> {
    let authority = match (authority, headers.get(header::HOST).map(HeaderValue::as_bytes)) {
        (Some(authority), Some(host)) if authority != host => return None,
        (Some(authority), _) => authority,
        (None, host) => Bytes::copy_from_slice(host?),
    };
    let uri = Uri::builder()
        .scheme(&scheme?[..])
        .authority(Authority::from_maybe_shared(authority).ok()?)
        .path_and_query(PathAndQuery::from_maybe_shared(path?).ok()?);
    let mut request = Request::new(());
    *request.method_mut() = Method::from_bytes(&method?).ok()?;
    *request.uri_mut() = uri.build().ok()?;
    *request.version_mut() = Version::HTTP_3;
    *request.headers_mut() = headers;
    Some(request)
}

pub fn decode_response(section: Bytes, limit: u64) -> Result<Response<()>, ReadError> {
    let ([status], headers) = decode(section, [":status"], limit)?;
    let mut response = Response::new(());
    *response.status_mut() =
        status.and_then(|status| StatusCode::from_bytes(&status).ok()).ok_or(ReadError::Malformed)?;
    *response.version_mut() = Version::HTTP_3;
    *response.headers_mut() = headers;
    Ok(response)
}

pub fn decode_trailers(section: Bytes, limit: u64) -> Result<HeaderMap, ReadError> {
    decode(section, [], limit).map(|([], trailers)| trailers)
}

/// Returns the values of the `allowed` pseudo-headers, and the regular fields. Each pseudo-header may appear
/// once, before any regular field.
fn decode<const N: usize>(
    section: Bytes,
    allowed: [&str; N],
    limit: u64,
) -> Result<([Option<Bytes>; N], HeaderMap), ReadError> {
    let mut pseudo = [const { None }; N];
    let mut headers = HeaderMap::new();
    qpack::decode(section, limit, |name, value| {
        let is_valid = match allowed.iter().position(|allowed| allowed.as_bytes() == name) {
            Some(index) => headers.is_empty() && pseudo[index].replace(value).is_none(),
            None => parse_regular_field(name, value)
                .is_some_and(|(name, value)| headers.try_append(name, value).is_ok()),
        };
        if is_valid { Ok(()) } else { Err(ReadError::Malformed) }
    })?;
    Ok((pseudo, headers))
}

fn parse_regular_field(name: &[u8], value: Bytes) -> Option<(HeaderName, HeaderValue)> {
    match name {
        // Connection-specific fields make a message malformed (RFC 9114 §4.2).
        b"connection" | b"keep-alive" | b"proxy-connection" | b"transfer-encoding" | b"upgrade" => None,
        b"te" if !value.eq_ignore_ascii_case(b"trailers") => None,
        _ => Some((HeaderName::from_lowercase(name).ok()?, HeaderValue::from_maybe_shared(value).ok()?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `:method POST`, `:scheme https` and `:path /` from the static table, and `:authority h`.
    const REQUEST: [u8; 8] = [0, 0, 0xc0 | 20, 0xc0 | 23, 0xc0 | 1, 0x50, 1, b'h'];

    fn decode_with_extra(extra_fields: &[u8]) -> Result<String, ReadError> {
        decode_request([&REQUEST, extra_fields].concat().into(), 1000)
            .map(|request| request.uri().to_string())
    }

    #[test]
    fn a_response_has_known_bytes_and_a_limit() {
        let encoded = |limit| encode_response(StatusCode::OK, &HeaderMap::new(), limit);
        assert_eq!(encoded(42).unwrap(), b"\0\0\x37\0:status\x03200");
        assert_eq!(
            encoded(41).unwrap_err().to_string(),
            "the headers are too large: 42 bytes, but the limit is 41"
        );
    }

    #[test]
    fn fields_of_every_length_round_trip_and_truncation_is_an_error() {
        for length in (1..300).chain([16_510, 16_511]) {
            let request =
                Request::post("/a").header("n".repeat(length), "v".repeat(length)).body(()).unwrap();
            let section = Bytes::from(encode_request(&request, "h:1", u64::MAX).unwrap());
            assert!(decode_request(section.slice(..section.len() - length), u64::MAX).is_err());
            let decoded = decode_request(section, u64::MAX).unwrap();
            assert_eq!(
                (decoded.uri().to_string(), decoded.headers()),
                ("https://h:1/a".to_owned(), request.headers())
            );
        }
    }

    #[test]
    fn a_second_path_is_malformed_however_it_is_written() {
        assert_eq!(decode_with_extra(&[]).unwrap(), "https://h/");
        for second_path in [&[0xc1][..], b"\x51\x01/", b"\x25:path\x01/", b"\x2c\xb9\x58\xd3\x3f\x01/"] {
            assert_eq!(decode_with_extra(second_path), Err(ReadError::Malformed), "{second_path:?}");
        }
    }

    #[test]
    fn a_misplaced_or_unexpected_pseudo_header_is_malformed() {
        let late = [&REQUEST[..5], b"\x21a\x01b", &REQUEST[5..]].concat();
        assert_eq!(decode_request(late.into(), 1000).err(), Some(ReadError::Malformed));
        assert_eq!(decode_with_extra(&[0xc0 | 25]), Err(ReadError::Malformed));
        assert_eq!(decode_trailers(REQUEST.to_vec().into(), 1000), Err(ReadError::Malformed));
    }

    #[test]
    fn references_beyond_the_static_table_are_refused() {
        for field in [&[0x80][..], &[0x40, 0], &[0x10], &[0x00, 0], &[0xff, 36], &[0xff; 20]] {
            assert_eq!(decode_with_extra(field), Err(ReadError::Qpack), "{field:?}");
        }
    }
}
