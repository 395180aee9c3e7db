"""An authority that signs certificates for clients and for Envoy."""

from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from launcher import HOST

ISSUER = "CN=authority"
SIGNS_CERTIFICATES = x509.KeyUsage(
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=True,
    crl_sign=True,
    encipher_only=False,
    decipher_only=False,
)


class Authority:
    def __init__(self, directory):
        self._key = ec.generate_private_key(ec.SECP256R1())
        self.file = directory / "authority.pem"
        self.file.write_bytes(self._sign(ISSUER, self._key, x509.BasicConstraints(True, None)))

    def issue(self, name):
        """Returns a key and its certificate, as PEM. `name` is a URI or a DNS name."""
        key = ec.generate_private_key(ec.SECP256R1())
        kind = x509.UniformResourceIdentifier if "://" in name else x509.DNSName
        names = x509.SubjectAlternativeName([kind(name), x509.IPAddress(ip_address(HOST))])
        return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()), self._sign(
            "CN=holder", key, names
        )

    def _sign(self, subject, key, extension):
        name, now, day = x509.Name.from_rfc4514_string, datetime.now(UTC), timedelta(days=1)
        builder = x509.CertificateBuilder(
            name(ISSUER), name(subject), key.public_key(), x509.random_serial_number(), now - day, now + day
        )
        # Python's default context verifies strictly, as RFC 5280 demands.
        is_authority = subject == ISSUER
        builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
        builder = builder.add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), False
        )
        if is_authority:
            builder = builder.add_extension(SIGNS_CERTIFICATES, True)
        return (
            builder.add_extension(extension, is_authority)
            .sign(self._key, SHA256())
            .public_bytes(Encoding.PEM)
        )
