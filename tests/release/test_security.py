"""Checks promises of docs/operations/security.md and docs/operations/mesh.md that need a running server and an operator's tools."""

import base64
import json
import re
import time
from datetime import UTC, datetime, timedelta
from urllib.request import ProxyHandler, Request, build_opener

import grpc
from bbq_client import Profile, proto
from conftest import blocks
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from launcher import TIMEOUT, eventually


def base64url(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def publish_new_key(shell):
    """Replaces the issuer's only key, and returns a JWT that the new one has signed."""
    key = Ed25519PrivateKey.generate()
    jwk = {"kty": "OKP", "crv": "Ed25519", "x": base64url(key.public_key().public_bytes_raw())}
    shell.run(f"umask 077; echo '{json.dumps({'keys': [jwk]})}' > next.json; mv next.json keys.json")
    claims = {
        "iss": "login",
        "aud": "bbq",
        "exp": time.time() + 3600,
        "sub": "mail",
        "bbq_grants": ["consume:jobs"],
    }
    signed = ".".join(base64url(json.dumps(part).encode()) for part in ({"alg": "EdDSA"}, claims))
    return f"{signed}.{base64url(key.sign(signed.encode()))}"


def create_client_ca(shell):
    """Writes ca.pem, and a crl.pem that revokes the certificate of mail.example.com in revoked.pem and revoked.key."""
    ca_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    issuer, holder = map(x509.Name.from_rfc4514_string, ["CN=ca", "CN=holder"])
    start, end = (datetime.now(UTC) + timedelta(days) for days in (-1, 1))
    ca = x509.CertificateBuilder(issuer, issuer, ca_key.public_key(), 1, start, end)
    revoked = x509.CertificateBuilder(issuer, holder, key.public_key(), 2, start, end)
    crl = x509.CertificateRevocationListBuilder(issuer, start, end)
    for file, builder, extension in [
        ("ca.pem", ca, x509.BasicConstraints(ca=True, path_length=None)),
        ("revoked.pem", revoked, x509.SubjectAlternativeName([x509.DNSName("mail.example.com")])),
        (
            "crl.pem",
            crl.add_revoked_certificate(x509.RevokedCertificateBuilder(2, start).build()),
            x509.CRLNumber(1),
        ),
    ]:
        signed = builder.add_extension(extension, critical=False).sign(ca_key, SHA256())
        (shell.directory / file).write_bytes(signed.public_bytes(Encoding.PEM))
    (shell.directory / "revoked.key").write_bytes(
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )
    shell.run("chmod 600 *.pem *.key")


def test_an_applications_token_works_only_for_its_queue_and_until_it_is_revoked(shell):
    create, use, printed, revoke, refusal = blocks("operations/security.md")
    shell.serve()
    shell.run(create)
    # The application has neither the data directory nor the admin's profile.
    shell.run("mkdir application; mv ca.pem billing.token application")
    application = "cd application; exec 2>&1\n" + use.replace("localhost:6789", shell.address)
    assert shell.attempt(application).stdout == printed
    [token] = (token for token in shell.json("bbq token list") if token["name"] == "billing")
    shell.run(re.sub("[0-9a-f]{12}", token["id"], revoke))
    assert shell.attempt(application).stdout == refusal


def test_an_idle_stream_ends_when_the_key_of_its_jwt_is_withdrawn(shell):
    jwt = publish_new_key(shell)
    shell.serve("bbq serve --set jwt.issuer=login --set jwt.audience=bbq --set jwt.keys=keys.json")
    shell.run("bbq queue create jobs")
    shell.start(f"BBQ_TOKEN={jwt} exec bbq subscribe jobs")
    eventually("the worker", lambda: shell.json("bbq workers jobs"))
    publish_new_key(shell)
    eventually("its stream to end", lambda: not shell.json("bbq workers jobs"))


def test_a_rotation_leaves_no_old_key_in_use(shell):
    def private_keys():
        files = (shell.directory / "bbq-data" / name for name in ("ca.key", "server.key"))
        return {file.read_text().split("BEGIN PRIVATE KEY")[1] for file in files}

    shell.serve()
    leaked = private_keys()
    shell.run("bbq cluster rotate-ca; bbq cluster rotate-ca --finish")
    assert leaked.isdisjoint(private_keys())


def test_the_quota_of_the_empty_namespace_covers_only_names_without_a_slash(shell):
    shell.run("""umask 077; echo 'quotas.namespaces = { "" = { queues = 1 } }' > quotas.toml""")
    shell.serve("bbq serve --config quotas.toml")
    shell.run("bbq queue create shop/orders; bbq queue create shop/mails; bbq queue create jobs")
    assert "its quota is 1" in shell.run("! bbq queue create mails 2>&1")


def test_the_audit_log_continues_at_its_start_after_copytruncate(shell):
    log = shell.directory / "audit.log"
    shell.serve("bbq serve --set audit.file=audit.log")
    for queue in ("before", "after"):
        shell.run(f": > audit.log; bbq queue create {queue}")
        eventually("a line in the audit log", lambda: log.read_text().endswith("\n"))
        assert json.loads(log.read_text())["object"] == queue


def test_dead_letters_and_redrives_need_the_permission_to_publish_to_their_target(shell):
    shell.serve()
    shell.run("bbq queue create jobs; bbq queue create other; bbq publish jobs hello")
    denied, allowed = (
        shell.run(f"bbq token create app --grant manage:jobs --grant {permission}:other").strip()
        for permission in ("consume", "publish")
    )
    for command in ("bbq redrive jobs --target other", "bbq queue update jobs --dead-letter-queue other"):
        assert "lacks the permission publish" in shell.run(f"! BBQ_TOKEN={denied} {command} 2>&1")
        shell.run(f"BBQ_TOKEN={allowed} {command}")


def test_listeners_without_tls_accept_tokens_when_client_certificates_are_required(shell):
    create_client_ca(shell)
    shell.serve(
        "bbq serve --set tls.client_ca=ca.pem --set tls.client_auth=required",
        ["plaintext.listen", "web.listen"],
    )
    plaintext, web = shell.addresses["plaintext.listen"], shell.addresses["web.listen"]
    token = Profile.load(shell.directory / "bbq-data/client.toml").token
    assert "`client_certificate`" in shell.run("! bbq queue create jobs 2>&1")
    shell.run(f"BBQ_URL=http://{plaintext} BBQ_TOKEN={token} bbq queue create jobs")
    headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}
    request = Request(f"http://{web}/bbq.v1.AdminService/GetQueue", b'{"name": "jobs"}', headers)
    with build_opener(ProxyHandler({})).open(request, timeout=TIMEOUT) as response:
        assert json.load(response)["queue"]["name"] == "jobs"


def test_the_revocation_list_does_not_apply_to_a_name_that_a_proxy_forwards(shell):
    create_client_ca(shell)
    shell.serve(
        "bbq serve --set tls.client_ca=ca.pem --set tls.client_crl=crl.pem --set 'auth.proxies=[127.0.0.1]'",
        ["plaintext.listen"],
    )
    shell.run("bbq token create mail --for mail.example.com --grant publish")
    ca, key, certificate = (
        (shell.directory / file).read_bytes() for file in ("bbq-data/ca.pem", "revoked.key", "revoked.pem")
    )

    options = [("grpc.enable_http_proxy", 0)]

    def get_server(channel, headers=()):
        call = shell.enter_context(channel).unary_unary("/bbq.v1.AdminService/GetServer")
        return call.future(b"", TIMEOUT, headers)

    revoked = grpc.secure_channel(shell.address, grpc.ssl_channel_credentials(ca, key, certificate), options)
    assert get_server(revoked).code() is grpc.StatusCode.UNAVAILABLE
    proxy = grpc.insecure_channel(shell.addresses["plaintext.listen"], options)
    forwarded = get_server(proxy, [("x-forwarded-client-cert", "DNS=mail.example.com")])
    assert proto.GetServerResponse.FromString(forwarded.result()).token_name == "mail"
