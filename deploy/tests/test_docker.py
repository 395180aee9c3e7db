"""The image and the compose files, on a real Docker. Run these under machines/docker.

No image is pulled, so the Rust image is a stand-in whose `make` copies BBQ_BINARY, and whose only public CA is ours.
"""

import shutil
import subprocess

import pytest
import yaml
from certificates import Authority
from pages import ROOT, blocks
from readme import BINARY, bash, list_sqs_queues, log_in

BUILD, RUN, CONNECT, BACKUP, COMPOSE, CLUSTER = blocks(
    "deploy/README.md", "deploy", section="Docker", language="sh"
)

RUST_IMAGE = r"""FROM debian:bookworm-slim
COPY authority.pem /etc/ssl/certs/ca-certificates.crt
COPY bbq /built
RUN cd /usr/local/bin && ln -s /usr/bin/true apt-get && printf '#!/bin/sh\ninstall -D /built target/packages/bbq' >make && chmod +x make
"""


@pytest.fixture(scope="module")
def public_ca(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("rust"))


@pytest.fixture(scope="module")
def checkout(tmp_path_factory, public_ca):
    """The files that Docker needs, once the image is built."""
    rust = bash(public_ca.file.parent)
    (rust.directory / "Dockerfile").write_text(RUST_IMAGE)
    rust(f"strip -o bbq '{BINARY}'; docker build -t rust:1.100-bookworm .")
    directory = tmp_path_factory.mktemp("checkout")
    shutil.copytree(
        ROOT / "deploy/docker", directory / "deploy/docker", ignore=shutil.ignore_patterns("secrets")
    )
    bash(directory)(BUILD)
    return directory


@pytest.fixture
def sh(checkout, tmp_path):
    shutil.copytree(checkout, tmp_path, dirs_exist_ok=True)
    sh = bash(tmp_path)
    yield sh
    print(sh("docker ps -aq | xargs -rn 1 docker logs --tail 20 2>&1"))
    sh("""docker ps -aq | xargs -r docker rm -f
        docker volume ls -q | xargs -r docker volume rm
        docker network prune -f""")


def run_with(options):
    return RUN.replace("docker run", f"docker run {options}")


def test_the_host_and_another_container_reach_the_server_and_its_page(sh):
    token = sh(f"{RUN}{CONNECT}echo $BBQ_TOKEN").split()[-1]
    assert (
        sh(
            f"BBQ_URL=https://localhost:6789 BBQ_CA_FILE=ca.pem BBQ_TOKEN={token} '{BINARY}' subscribe jobs --count 1"
        )
        == "hello"
    )
    assert "session" in sh(log_in("docker exec bbq bbq web", "curl --cacert ca.pem"))
    sh.until("docker ps", "(healthy)")


def test_messages_survive_a_restart_and_a_restore(sh):
    token = sh(f"{RUN}{CONNECT}{BACKUP}docker stop bbq; echo $BBQ_TOKEN").split()[-1]
    assert sh("docker inspect -f '{{.State.ExitCode}}' bbq") == "0"
    sh("docker start bbq")
    sh.until("docker exec bbq bbq peek jobs", "hello")
    sh("docker rm -f bbq; docker network rm bbq")
    sh(RUN.replace("-v bbq:", "-v restored:"))
    assert "hello" in sh(
        f"BBQ_URL=https://localhost:6789 BBQ_CA_FILE=ca.pem BBQ_TOKEN={token} '{BINARY}' peek jobs"
    )


def test_the_data_is_on_the_volume_under_another_working_directory(sh):
    sh(run_with("--workdir /tmp -e BBQ_PROFILE=/data/bbq-data/client.toml"))
    sh("docker exec bbq test -e /data/bbq-data/FORMAT")


def test_variables_turn_on_sqs_and_metrics_and_the_server_sees_its_memory_limit(sh):
    sh(
        run_with(
            "-e BBQ_SQS__LISTEN=0.0.0.0:9324 -p 127.0.0.1:9324:9324 -e BBQ_OPERATIONS_LISTEN=0.0.0.0:7000 -p 127.0.0.1:7000:7000"
        )
    )
    sh(CONNECT)
    create_key = "docker exec bbq bbq token create old --sqs"
    assert "/jobs" in sh(list_sqs_queues("https://localhost:9324", create_key, "curl --cacert ca.pem"))
    assert f"\nbbq_memory_budget_bytes {512 << 20}\n" in sh("curl -fsS localhost:7000/metrics")


def test_a_certificate_of_a_public_ca_is_trusted_and_can_be_renewed(sh, public_ca):
    def install(name):
        for file, content in zip(["server.key", "server.pem"], public_ca.issue(name)):
            (sh.directory / file).write_bytes(content)
        sh("install -D -m 640 -g 10001 -t tls server.key server.pem")

    install("queue.test")
    sh(
        run_with("""-v "$PWD/tls:/tls:ro" -e BBQ_TLS__CERTIFICATE=/tls/server.pem -e BBQ_TLS__KEY=/tls/server.key \
        --network-alias queue.test -e BBQ_PROFILE=bbq-data/client.toml -e BBQ_URL=https://queue.test:6789""")
    )
    install("renewed.test")
    sh.until(
        f"curl -sS --cacert {public_ca.file} --resolve renewed.test:6791:127.0.0.1 https://renewed.test:6791"
    )


def test_the_job_of_a_killed_worker_behind_a_published_port_does_not_wait_for_its_lease(sh):
    token = sh(f"{RUN}{CONNECT}echo $BBQ_TOKEN").split()[-1]
    sh("docker exec bbq bbq queue update jobs --lease-duration 1h")
    variables = {"BBQ_URL": "https://127.0.0.1:6789", "BBQ_CA_FILE": "ca.pem", "BBQ_TOKEN": token}
    with subprocess.Popen(
        [BINARY, "subscribe", "jobs", "--no-ack"], cwd=sh.directory, env=variables, stdout=subprocess.PIPE
    ) as worker:
        line = worker.stdout.readline()
        worker.kill()
    assert b"hello" in line
    assert sh("docker exec bbq bbq subscribe jobs --count 1") == "hello"


def test_a_service_container_needs_only_variables(sh):
    [workflow] = blocks("deploy/README.md", "deploy", section="In your CI")
    job = yaml.safe_load(workflow)["jobs"]["test"]
    service = job["services"]["bbq"]
    options = [f"-e {name}={value}" for name, value in service["env"].items()]
    options += [f"-p {port}" for port in service["ports"]]
    sh(f"docker run -d --name service {' '.join(options)} bbq:0.1.0")
    sh.until("docker ps", "(healthy)")
    sh("GITHUB_ENV=variables; " + job["steps"][0]["run"].replace("${{ job.services.bbq.id }}", "service"))
    bbq = f"env $(cat variables) BBQ_URL={job['env']['BBQ_URL']} '{BINARY}'"
    sh(f"{bbq} queue create jobs; {bbq} publish jobs hello")
    assert sh(f"{bbq} subscribe jobs --count 1") == "hello"


def test_compose_runs_a_server_and_a_worker(sh):
    sh(COMPOSE)
    sh = bash(sh.directory / "deploy/docker")
    sh.until("docker compose logs worker", "working on hello")
    assert sh.attempt("./create-secrets").returncode != 0
    sh("docker compose down; docker compose up -d; docker compose exec bbq bbq publish jobs again")
    sh.until("docker compose logs worker", "working on again")


def test_three_nodes_form_a_cluster_and_keep_a_message_through_upgrade_and_loss(sh):
    sh = bash(sh.directory / "deploy/docker")
    compose = "docker compose -f cluster.yaml"
    urls = ",".join(f"https://localhost:{port}" for port in [6789, 6799, 6809])
    bbq = f"BBQ_URL={urls} BBQ_CA_FILE=secrets/ca.pem BBQ_TOKEN_FILE=secrets/app.token '{BINARY}'"

    sh(f"./create-secrets; {compose} up -d bbq-1")
    sh.until(f"{compose} exec bbq-1 healthcheck || echo failed", "waiting for its peers\nfailed")
    sh(f"{CLUSTER}{bbq} queue create jobs; {bbq} publish jobs hello")

    for node in ["bbq-1", "bbq-2", "bbq-3"]:
        sh(CLUSTER.replace("up -d --wait", f"up -d --wait --force-recreate {node}"))
    sh(f"{compose} rm -sf bbq-1; docker volume rm bbq-cluster_data-1\n{CLUSTER}")
    # The containers may get each other's addresses.
    sh(f"{compose} down\n{CLUSTER}")

    assert len(sh(f"{compose} exec bbq-1 bbq cluster status --json").splitlines()) == 3
    assert sh(f"{compose} kill bbq-2; {bbq} subscribe jobs --count 1") == "hello"
