"""The unit and the Debian package, on a real systemd. Run these under machines/systemd."""

import json
import shlex
import subprocess

import pytest
from certificates import Authority
from pages import ROOT, blocks
from readme import BINARY, bash, list_sqs_queues, log_in

INSTALL_TARBALL, START, OWN_CERTIFICATE = blocks(
    "deploy/README.md", "deploy", section="systemd", language="sh"
)
BBQ = "BBQ_PROFILE=/var/lib/bbq/bbq-data/client.toml bbq"


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    """A shell on the machine, in a directory with the packages."""
    here = bash(tmp_path_factory.mktemp("packages"))
    here(
        f"strip -o bbq '{BINARY}'; '{ROOT}/tools/package-server' bbq .; tar -c *.deb *.tar.gz | machine tar -x"
    )
    return bash(here.directory, "machine")


@pytest.fixture(scope="class")
def installed(machine):
    machine("apt install -y ./bbq_*.deb")
    yield
    machine("dpkg --purge bbq; userdel bbq")


@pytest.fixture
def sh(machine):
    yield machine
    print(machine("journalctl -u bbq -n 30"))
    machine("systemctl stop bbq; rm -rf /var/lib/bbq /var/log/bbq /etc/bbq; : >/etc/default/bbq")


def configure(sh, **settings):
    lines = "".join(f"BBQ_{name}='{value}'\n" for name, value in settings.items())
    sh(f"printf %s {shlex.quote(lines)} >>/etc/default/bbq")


def test_the_tarball_installs(machine):
    machine(f"tar -xzf bbq-*.tar.gz; cd bbq-*/\n{INSTALL_TARBALL}{START}")
    machine(
        "systemctl disable --now bbq; userdel bbq; rm -r /usr/local/bin/bbq /etc/systemd/system/bbq.service /var/{lib,log}/bbq"
    )


@pytest.mark.usefixtures("installed")
class TestDebianPackage:
    def test_the_page_sqs_metrics_and_the_audit_log_work(self, sh):
        configure(sh, SQS__LISTEN="127.0.0.1:9324", AUDIT__FILE="/var/log/bbq/audit.log")
        sh(START)
        assert "session" in sh(log_in(f"{BBQ} web --no-open"))
        assert "/jobs" in sh(list_sqs_queues("http://localhost:9324", f"{BBQ} token create old --sqs"))
        assert f"\nbbq_memory_budget_bytes {1 << 30}\n" in sh("curl -fsS localhost:6790/metrics")
        sh.until("cat /var/log/bbq/audit.log", '"call":"CreateQueue"')

    def test_a_message_survives_a_crash_an_upgrade_and_a_restore(self, sh):
        sh(f"{START}bbq publish jobs hello; bbq backup monday.backup; systemctl kill -s KILL bbq")
        sh.until("systemctl show bbq -p NRestarts", "NRestarts=1")
        assert "systemctl restart bbq" in sh("dpkg -i bbq_*.deb")
        assert "hello" in sh(f"systemctl restart bbq; {BBQ} subscribe jobs --count 1")
        sh("""systemctl stop bbq; rm -r /var/lib/bbq/bbq-data
            bbq restore monday.backup --data-dir /var/lib/bbq/bbq-data --keep-tokens""")
        assert "hello" in sh(f"systemctl start bbq; {BBQ} peek jobs")

    def test_a_restart_fails_if_the_server_cannot_start(self, sh):
        sh(START)
        # The server reads these late, after its recovery.
        configure(sh, TLS__CERTIFICATE="/etc/bbq/missing.pem", TLS__KEY="/etc/bbq/missing.key")
        assert "Job for bbq.service failed" in sh.attempt("systemctl restart bbq").stderr
        sh(f": >/etc/default/bbq; systemctl restart bbq; {BBQ} queue list")

    def test_the_operators_certificate_is_used_renewed_and_kept_after_a_bad_renewal(self, sh, tmp_path):
        authority = Authority(tmp_path)

        def issue(name):
            key, certificate = (pem.decode() for pem in authority.issue(name))
            sh(f"umask 077; echo '{key}' >server.key; echo '{certificate}' >server.pem")

        def call(name):
            return f"BBQ_URL=https://{name}:6789 BBQ_CA_FILE=ca.pem {BBQ} queue list"

        sh(
            f"{START}echo '{authority.file.read_text()}' >ca.pem; echo 127.0.0.1 queue.test renewed.test >>/etc/hosts"
        )
        issue("queue.test")
        assert "jobs" in sh(OWN_CERTIFICATE + call("queue.test"))
        issue("renewed.test")
        sh(OWN_CERTIFICATE.splitlines()[0])
        sh.until(call("renewed.test"), "jobs")
        sh(": >/etc/bbq/server.key; systemctl reload bbq")
        sh.until("journalctl -u bbq -n 5", "certificate not reloaded")
        assert "jobs" in sh(call("renewed.test"))

    def test_the_server_waits_for_the_clock(self, sh):
        sh("systemctl stop time-sync.target; systemctl start --no-block systemd-time-wait-sync bbq")
        assert "bbq.service start waiting" in " ".join(sh("systemctl list-jobs").split())
        # systemd-timesyncd creates this file once a time server has answered.
        sh("touch /run/systemd/timesync/synchronized")
        sh.until("systemctl is-active bbq")

    def test_a_new_node_waits_for_its_peers_but_a_member_restarts_without_them(self, sh, cleanup, tmp_path):
        # The peers run outside the machine, where they are much cheaper.
        own, *others = ["10.77.0.2:6789", "10.77.0.1:7789", "10.77.0.1:8789"]
        peers = json.dumps([own, *others])
        secret = "s" * 32
        configure(sh, LISTEN=own, CLUSTER__PEERS=peers, CLUSTER__SECRET_FILE="/etc/bbq/secret")
        sh(
            f"echo {secret} >secret; install -D -m 640 -g bbq -t /etc/bbq secret; systemctl start --no-block bbq"
        )
        sh.until("curl -s localhost:6790/readyz", "waiting for its peers")
        assert sh("systemctl show bbq -p ActiveState -p TimeoutStartUSec --value").split() == [
            "infinity",
            "activating",
        ]

        (tmp_path / "secret").write_text(secret + "\n")
        variables = {"BBQ_CLUSTER__PEERS": peers, "BBQ_CLUSTER__SECRET_FILE": "secret"}
        for address in others:
            peer = subprocess.Popen(
                [BINARY, "serve", "--listen", address, "--data-dir", address], cwd=tmp_path, env=variables
            )
            cleanup.callback(peer.wait)
            cleanup.callback(peer.kill)
        sh.until("curl -fs localhost:6790/readyz && systemctl is-active bbq")

        cleanup.close()
        sh("systemctl restart bbq")
        assert sh("curl -s localhost:6790/readyz") == "no leader"
