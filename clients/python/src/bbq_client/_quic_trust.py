"""Verifies a server's certificate for HTTP/3 against the profile's CAs, by the rules of RFC 5280.

aioquic's default follows the stricter rules for public CAs. Those require extensions that private CAs often
lack, such as the key usage that `openssl req -x509` omits.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable

from aioquic.tls import AlertBadCertificate
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID
from cryptography.x509.verification import (
    Criticality,
    ExtensionPolicy,
    PolicyBuilder,
    Store,
    VerificationError,
)


def verifier(ca: bytes) -> Callable[[list[x509.Certificate], str | None], None]:
    """Returns a `certificate_verifier` that trusts each certificate of the PEM text `ca`."""
    store = Store(x509.load_pem_x509_certificates(ca))
    common = ExtensionPolicy.permit_all().may_be_present(
        x509.ExtendedKeyUsage, Criticality.AGNOSTIC, _check_serves_tls
    )
    issuers = common.require_present(x509.BasicConstraints, Criticality.AGNOSTIC, _check_is_ca)
    issuers = issuers.may_be_present(x509.KeyUsage, Criticality.AGNOSTIC, _check_signs_certificates)
    servers = common.require_present(x509.SubjectAlternativeName, Criticality.AGNOSTIC, None)
    policy = PolicyBuilder().store(store).extension_policies(ca_policy=issuers, ee_policy=servers)

    def verify(chain: list[x509.Certificate], server_name: str | None) -> None:
        try:
            policy.build_server_verifier(_subject(server_name or "")).verify(chain[0], chain[1:])
        except (VerificationError, ValueError) as error:
            raise AlertBadCertificate(
                f"certificate refused: {error}; it is for another host, or its CA is not trusted: "
                "name the server's CA in BBQ_CA_FILE or the profile's `ca`"
            ) from error

    return verify


def _subject(host: str) -> x509.IPAddress | x509.DNSName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _check_serves_tls(_policy: object, _certificate: object, usages: x509.ExtendedKeyUsage | None) -> None:
    if usages is not None and ExtendedKeyUsageOID.SERVER_AUTH not in usages:
        raise ValueError("the extended key usage lacks serverAuth")


def _check_is_ca(_policy: object, _certificate: object, constraints: x509.BasicConstraints) -> None:
    if not constraints.ca:
        raise ValueError("the issuer is not a CA")


def _check_signs_certificates(_policy: object, _certificate: object, usage: x509.KeyUsage | None) -> None:
    if usage is not None and not usage.key_cert_sign:
        raise ValueError("the issuer's key usage lacks keyCertSign")
