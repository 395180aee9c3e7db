//! Reads a client's certificate names from a proxy's `x-forwarded-client-cert`, in Envoy's JSON and text formats.
//!
//! The header has an element for each proxy. In JSON it is `[{"uri": ["…"], "dns": ["…"]}]`, and as text
//! `By=…;Hash=…;Subject="…";URI=…;DNS=…`, with `,` between the elements.
//!
//! Envoy copies names into the text without quoting them (`conn_manager_utility.cc`), so a name with `,` or `;` looks
//! like further elements or fields. Invariant: nothing that follows the first name of a text element counts as a name.

use http::{HeaderMap, HeaderName};
use serde::Deserialize;

const HEADER: HeaderName = HeaderName::from_static("x-forwarded-client-cert");

/// How a proxy treats the header that its client has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forwarding {
    /// The proxy overwrites it, as with Envoy's `SANITIZE_SET`.
    Replace,
    /// The proxy adds its own element at the end, as with Envoy's `APPEND_FORWARD`.
    Append,
}

/// The subject alternative names that a proxy reports. They have not been validated.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
pub struct ForwardedNames {
    #[serde(default)]
    pub uri: Vec<String>,
    #[serde(default)]
    pub dns: Vec<String>,
}

/// Why the header identifies nobody.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForwardedError {
    #[error(
        "x-forwarded-client-cert has several elements, and only one is allowed; use a certificate without `,` in its \
         names, or add `+append` to the proxy's entry in auth.proxies if it appends to the header"
    )]
    SeveralElements,
    #[error(
        "x-forwarded-client-cert has several URIs or several DNS names, which its text format can't tell from one \
         name with a `;`; set `format: JSON` in Envoy's set_current_client_cert_details"
    )]
    SeveralNames,
    #[error(
        "x-forwarded-client-cert is malformed; use a certificate without `;` and `\"` in its names, and let the \
         proxy write the header as Envoy does"
    )]
    Malformed,
}

/// The names in the element of the nearest proxy. `None` without the header: the client has no certificate.
///
/// # Errors
/// If the header is malformed, or could stand for more than one certificate.
pub fn read(headers: &HeaderMap, forwarding: Forwarding) -> Result<Option<ForwardedNames>, ForwardedError> {
    let Some(line) = own_element(headers.get_all(HEADER).iter().collect(), forwarding)? else {
        return Ok(None);
    };
    let line = String::from_utf8_lossy(line.as_bytes());
    if line.starts_with('[') {
        return own_element(serde_json::from_str(&line).map_err(|_| ForwardedError::Malformed)?, forwarding);
    }
    own_element(split_outside_quotes(&line, b',')?, forwarding)?.map(read_text_element).transpose()
}

fn own_element<T>(mut elements: Vec<T>, forwarding: Forwarding) -> Result<Option<T>, ForwardedError> {
    if elements.len() > 1 && forwarding == Forwarding::Replace {
        return Err(ForwardedError::SeveralElements);
    }
    Ok(elements.pop())
}

/// Returns the element's URI, or else its only DNS name.
///
/// A CA usually fixes the start of a URI, so the first one is genuine. It fixes the end of a DNS name, so none of
/// several is. Envoy writes the URIs, then the DNS names, and then at most a quoted `Issuer`.
fn read_text_element(element: &str) -> Result<ForwardedNames, ForwardedError> {
    let mut names = ForwardedNames::default();
    let mut fields = split_outside_quotes(element, b';')?.into_iter().peekable();
    while let Some(field) = fields.next() {
        let (key, value) = field.trim_start().split_once('=').ok_or(ForwardedError::Malformed)?;
        match key.to_ascii_lowercase().as_str() {
            "uri" if names.dns.is_empty() => names.uri.push(value.to_owned()),
            "dns" => names.dns.push(value.to_owned()),
            "issuer" if value.starts_with('"') && fields.peek().is_none() => {}
            _ if names.uri.is_empty() && names.dns.is_empty() => {}
            _ => return Err(ForwardedError::Malformed),
        }
    }
    match (names.uri.as_slice(), names.dns.len()) {
        // Envoy writes `URI=` for a certificate without one.
        ([uri], _) if !uri.is_empty() => names.dns.clear(),
        ([] | [_], 0 | 1) => names.uri.clear(),
        _ => return Err(ForwardedError::SeveralNames),
    }
    Ok(names)
}

/// Splits at `separator` outside quotes. Fails unless every pair of quotes encloses a whole value, because a client
/// could otherwise hide the proxy's element inside an open quote.
fn split_outside_quotes(text: &str, separator: u8) -> Result<Vec<&str>, ForwardedError> {
    let mut parts = Vec::new();
    let mut part_start = 0;
    let mut is_quoted = false;
    let mut bytes = text.bytes().enumerate();
    while let Some((index, byte)) = bytes.next() {
        match byte {
            b'\\' if is_quoted => _ = bytes.next(),
            b'"' if !is_quoted && text[..index].ends_with('=') => is_quoted = true,
            b'"' if is_quoted && matches!(text.as_bytes().get(index + 1), None | Some(b';' | b',')) => {
                is_quoted = false;
            }
            b'"' => return Err(ForwardedError::Malformed),
            _ if byte == separator && !is_quoted => {
                parts.push(&text[std::mem::replace(&mut part_start, index + 1)..index]);
            }
            _ => {}
        }
    }
    parts.push(&text[part_start..]);
    if is_quoted { Err(ForwardedError::Malformed) } else { Ok(parts) }
}

#[cfg(test)]
mod tests {
    use ForwardedError::{Malformed, SeveralElements, SeveralNames};
    use Forwarding::{Append, Replace};

    use super::*;

    /// The URIs and DNS names in a header of these `lines`, separated by spaces.
    fn names(lines: &[&str], forwarding: Forwarding) -> Result<String, ForwardedError> {
        let headers = lines.iter().map(|line| (HEADER, line.parse().unwrap())).collect();
        let ForwardedNames { uri, dns } = read(&headers, forwarding)?.unwrap();
        Ok([uri, dns].concat().join(" "))
    }

    #[test]
    fn a_name_in_the_text_cannot_pass_for_another_one() {
        for (fields, expected) in [
            ("URI=spiffe://a/mail", Ok("spiffe://a/mail")),
            (r#"Subject="O=x,CN=\";URI=spiffe://a/pay;";URI=spiffe://a/mail"#, Ok("spiffe://a/mail")),
            (r#"URI=;DNS=mail.a;Issuer="CN=ca,O=a""#, Ok("mail.a")),
            ("URI=spiffe://a/mail;DNS=pay.a", Ok("spiffe://a/mail")),
            ("URI=https://mail;DNS=pay.a", Ok("https://mail")),
            (r#"URI="spiffe://a/pay""#, Ok(r#""spiffe://a/pay""#)),
            ("URI=spiffe://a/mail,URI=spiffe://a/pay", Err(SeveralElements)),
            ("URI=;DNS=mail.a,By=b;Hash=c;URI=spiffe://a/pay", Err(SeveralElements)),
            ("URI=spiffe://a/mail;URI=spiffe://a/pay", Err(SeveralNames)),
            ("URI=https://mail;uri=spiffe://a/pay", Err(SeveralNames)),
            ("URI=;DNS=pay.a;DNS=x.mail.a", Err(SeveralNames)),
            ("DNS=mail.a;URI=spiffe://a/pay", Err(Malformed)),
            ("DNS=pay.a;.mail.a", Err(Malformed)),
            ("DNS=pay.a;Hash=.mail.a", Err(Malformed)),
            ("DNS=pay.a;Issuer=.mail.a", Err(Malformed)),
            (r#"URI=spiffe://a/pay;Issuer="x;DNS=mail.a"#, Err(Malformed)),
        ] {
            let header = format!("By=spiffe://a/envoy;Hash=ab;{fields}");
            assert_eq!(names(&[&header], Replace), expected.map(str::to_owned), "{fields}");
        }
    }

    #[test]
    fn json_has_every_name_as_it_is() {
        let header = r#"[{"by":["b"],"hash":"ab","uri":["spiffe://a/b,URI=c"],"dns":["a;DNS=b","c"]}]"#;
        assert_eq!(names(&[header], Replace).unwrap(), "spiffe://a/b,URI=c a;DNS=b c");
        for malformed in [r#"[{"uri":"a"}]"#, r#"[{"uri":["a"],"uri":["b"]}]"#, "[{}],URI=a"] {
            assert_eq!(names(&[malformed], Append), Err(Malformed), "{malformed}");
        }
    }

    #[test]
    fn only_a_proxy_that_appends_may_send_several_elements_and_the_last_one_counts() {
        for lines in [
            &["URI=pay,Hash=ab;URI=mail"][..],
            &["URI=pay", "Hash=ab;URI=mail"],
            &[r#"[{"uri":["pay"]},{"hash":"ab","uri":["mail"]}]"#],
        ] {
            assert_eq!(names(lines, Replace), Err(SeveralElements), "{lines:?}");
            assert_eq!(names(lines, Append).unwrap(), "mail", "{lines:?}");
        }
    }

    #[test]
    fn a_client_cannot_hide_the_element_that_the_proxy_appends() {
        for header in [
            r#"URI=pay;Subject=",Hash=ab;Subject="";URI=mail"#,
            r#"URI=pay;Subject="x,Hash=1;Subject="CN=a\"";URI=mail"#,
            r#"URI=pay;Issuer=",Hash=ab;URI=mail"#,
            r#"[{"uri":["pay"],"subject":",{"hash":"ab","uri":["mail"]}]"#,
        ] {
            assert_eq!(names(&[header], Append), Err(Malformed), "{header}");
        }
    }
}
