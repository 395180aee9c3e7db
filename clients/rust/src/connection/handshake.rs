//! The errors of connecting, each with a remedy. They are told apart by type and TLS alert, never by text.

use std::io;
use std::time::Duration;

use rustls::AlertDescription as Alert;

use crate::Error;
use crate::error::root_cause;

/// The alerts with which TLS rejects a certificate (RFC 8446 §6.2).
pub(super) const CERTIFICATE_ALERTS: [Alert; 9] = [
    Alert::BadCertificate,
    Alert::UnsupportedCertificate,
    Alert::CertificateRevoked,
    Alert::CertificateExpired,
    Alert::CertificateUnknown,
    Alert::UnknownCA,
    Alert::AccessDenied,
    Alert::DecryptError,
    Alert::CertificateRequired,
];

pub(super) fn unreachable(url: &str, reason: impl Into<String>) -> Error {
    Error::Connect { url: url.to_owned(), reason: reason.into() }
}

pub(super) fn silent(url: &str, protocol: &str, timeout: Duration) -> Error {
    unreachable(url, format!("no response over {protocol} within {timeout:?}; is the server running there?"))
}

/// The client has rejected the server's certificate with `alert`.
pub(super) fn bad_server_certificate(url: &str, alert: Alert, cause: &str) -> Error {
    let remedy = match alert {
        Alert::CertificateExpired => "renew the server's certificate, or check this machine's clock",
        Alert::DecryptError => {
            "the CA (BBQ_CA_FILE, or the profile's `ca`) did not sign this server's certificate, or has used an \
             algorithm that is not supported; sign with SHA-256 and a key on RSA, P-256 or P-384"
        }
        _ => {
            "the CA (BBQ_CA_FILE, or the profile's `ca`) did not sign this server's certificate, or the \
             certificate is not valid for this host"
        }
    };
    Error::Certificate { url: url.to_owned(), reason: format!("{cause}; {remedy}") }
}

/// The server has rejected the client's certificate with `alert`.
pub(super) fn bad_client_certificate(url: &str, alert: Alert) -> Error {
    let reason = format!(
        "the server ended the handshake with {alert:?}; the profile needs a `client_certificate` that is \
         valid and that the server trusts"
    );
    if alert == Alert::CertificateExpired {
        // A retry succeeds once the file has been renewed.
        unreachable(url, reason)
    } else {
        Error::certificate_refused(format!("cannot reach {url}: {reason}"))
    }
}

/// Describes the failure of a TCP, Unix or TLS handshake.
pub(super) fn from_io(url: &str, error: &io::Error) -> Error {
    let start = "is the server running? start it with `bbq serve`";
    match (error.kind(), error.get_ref().and_then(|inner| inner.downcast_ref())) {
        (_, Some(tls @ rustls::Error::InvalidCertificate(problem))) => {
            bad_server_certificate(url, problem.clone().into(), &tls.to_string())
        }
        (_, Some(rustls::Error::AlertReceived(alert))) if CERTIFICATE_ALERTS.contains(alert) => {
            bad_client_certificate(url, *alert)
        }
        (_, Some(rustls::Error::AlertReceived(Alert::UnrecognisedName))) => unreachable(
            url,
            "the node waits for its peers, and serves once it has joined a cluster; start the other nodes of \
             cluster.peers, and see this node's log. A proxy answers in the same way for a name that it does not serve",
        ),
        (_, Some(rustls::Error::InvalidMessage(_))) => {
            unreachable(url, "the server at that address does not speak TLS; is it the right port?")
        }
        (io::ErrorKind::ConnectionRefused, _) => unreachable(url, format!("connection refused; {start}")),
        (io::ErrorKind::NotFound, _) => unreachable(url, format!("there is no such socket; {start}")),
        _ => unreachable(url, root_cause(error)),
    }
}
