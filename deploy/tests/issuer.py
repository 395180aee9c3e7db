"""An identity provider that signs JWTs."""

import json
import time
from base64 import urlsafe_b64encode

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

NAME, AUDIENCE = "https://login.example.com", "bbq"


def _base64(data):
    return urlsafe_b64encode(data).rstrip(b"=").decode()


class Issuer:
    """`config` is the section with which a server trusts it."""

    def __init__(self, directory):
        self._key, keys = Ed25519PrivateKey.generate(), directory / "jwks.json"
        public = {
            "kty": "OKP",
            "crv": "Ed25519",
            "kid": "1",
            "x": _base64(self._key.public_key().public_bytes_raw()),
        }
        keys.write_text(json.dumps({"keys": [public]}))
        self.config = f'jwt = {{ issuer = "{NAME}", audience = "{AUDIENCE}", keys = "{keys}" }}\n'

    def issue(self, subject, *grants):
        claims = {
            "iss": NAME,
            "aud": AUDIENCE,
            "exp": int(time.time()) + 7200,
            "sub": subject,
            "bbq_grants": grants,
        }
        signed = ".".join(
            _base64(json.dumps(part).encode()) for part in [{"alg": "EdDSA", "kid": "1"}, claims]
        )
        return f"{signed}.{_base64(self._key.sign(signed.encode()))}"
