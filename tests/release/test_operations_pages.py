"""Runs the blocks of the pages in docs/operations that set up, inspect, back up and restore servers."""

import re
import shutil
import signal

import pages
import pytest
from conftest import Shell
from launcher import HOST, READY_BANNER, free_port

NO_OTHER_LISTENERS = {"BBQ_OPERATIONS_LISTEN": "off", "BBQ_WEB__LISTEN": "off"}
HEALTHY = "the cluster survives the failure of 1 node"


def section(page, heading):
    """The code and output blocks under a heading."""
    return pages.blocks(f"docs/operations/{page}.md", section=heading)


def without_numbers(output):
    """Hides the times, sizes, ports and worker names that differ between runs."""
    return re.sub(r"\d[\d.]*(m?s\b)?|bbq@\S+", "N", output).split()


class Machines:
    """The cluster of "Creating a cluster". Machine N is a directory, and a loopback port replaces 10.0.0.N:6789."""

    def __init__(self, client):
        self.client = client
        self._addresses = {number: f"{HOST}:{free_port()}" for number in (1, 2, 3, 4)}
        self._processes = {}
        self.shells = {}
        files, self._settings, self.serve, check = section("cluster", "Creating a cluster")
        client.run(files)
        for number in (3, 2, 1):
            self.install(number)
            self.start(number, self.serve)
        assert HEALTHY in client.run(self.localize(f"{{\n{check}}} 2>&1"))
        client.environment |= dict(re.findall(r"(BBQ_\w+)=(\S+)", self.localize(check)))
        for shell in self.shells.values():
            shell.run(r"sed -i 's/^\[cluster]/&\nbootstrap = false/' bbq.toml")

    def localize(self, text):
        return re.sub(r"10\.0\.0\.(\d):6789", lambda match: self._addresses[int(match[1])], text)

    def install(self, number, *, settings_of=None):
        """Sets up an empty machine with the shared files, and with its own `bbq.toml` or that of another node."""
        directory = self.client.directory / f"machine-{number}"
        directory.mkdir()
        for name in ("cluster.secret", "admin.token", "ca-with-key.pem"):
            shutil.copy(self.client.directory / name, directory)
        advertise = f'advertise = "10.0.0.{settings_of or number}:6789"'
        settings = re.sub(r"advertise = .*", advertise, self._settings)
        (directory / "bbq.toml").write_text(self.localize(settings))
        shell = self.shells[number] = self.client.enter_context(Shell(directory))
        shell.environment |= NO_OTHER_LISTENERS | {"BBQ_LISTEN": self._addresses[number]}

    def start(self, number, command):
        self._processes[number] = self.shells[number].start(f"exec {command}")

    def stop(self, number):
        assert self._processes.pop(number).stop(signal.SIGTERM) == 0

    def destroy(self, number):
        self._processes.pop(number).stop()
        shutil.rmtree(self.shells.pop(number).directory)

    def members(self):
        """Each member's status, by the number of its machine."""
        numbers = {address: number for number, address in self._addresses.items()}
        return {numbers[node["address"]]: node for node in self.client.json("bbq cluster status")}


@pytest.fixture
def machines(shell):
    machines = Machines(shell)
    shell.run("bbq queue create jobs; bbq publish jobs kept")
    return machines


def test_the_example_configuration_is_printed_as_shown(shell):
    settings, command, output = pages.blocks("docs/operations/configuration.md")
    (shell.directory / "bbq.toml").write_text(settings)
    assert shell.run(command).startswith(output.removesuffix("...\n"))


def test_explain_says_why_a_job_is_stuck(shell):
    ask_queue, queue_answer, ask_job, job_answer = section("monitoring", "Why is a job stuck?")
    shell.serve()
    assert shell.run(ask_queue) == queue_answer
    # On a busy machine, the default backoff could end before `explain` runs.
    shell.run("bbq queue update exports --retry-initial 20s")
    assert without_numbers(shell.run(ask_job)) == without_numbers(job_answer)


def test_a_client_keeps_its_ca_and_token_after_a_server_is_restored(shell):
    back_up, backed_up = section("backup", "Back up")
    restore, check, listed = section("backup", "Restore one server")
    shell.environment |= NO_OTHER_LISTENERS | {"BBQ_LISTEN": f"{HOST}:{free_port()}"}
    server = shell.start("exec bbq serve", until=READY_BANNER)
    shell.run("bbq queue create mails; bbq publish mails hello --id mail-17")
    assert without_numbers(shell.run(f"{{\n{back_up}}} 2>&1")) == without_numbers(backed_up)
    server.stop()
    shell.run("rm -r bbq-data")

    shell.start(restore, until=READY_BANNER)
    assert shell.run(check) == listed
    assert shell.run("bbq --profile saved/client.toml subscribe mails --count 1") == "hello\n"


def test_three_nodes_start_on_one_machine_in_an_empty_directory(shell):
    commands, _ = section("cluster", "Try three nodes on one machine")
    ports = {documented: str(free_port()) for documented in ("6789", "6799", "6809")}
    commands = re.sub("|".join(ports), lambda match: ports[match[0]], commands)
    shell.environment |= NO_OTHER_LISTENERS | {"BBQ_LISTEN": f"{HOST}:{ports['6789']}"}
    script = shell.start(f"{commands}kill -9 $!; bbq queue create jobs; wait", until="queue jobs is ready")
    assert HEALTHY in script.output()


def test_a_cluster_forms_from_its_files_and_returns_from_a_backup_with_the_same_ca(shell, machines):
    back_up, restore, serve, check = section("backup", "Back up and restore a cluster")
    shell.run(machines.localize(back_up))
    for number in (1, 2, 3):
        machines.stop(number)
        machines.shells[number].run("rm -r bbq-data")

    shutil.copy(shell.directory / "monday.backup", machines.shells[2].directory)
    machines.shells[2].run(restore)
    for number in (3, 2, 1):
        machines.start(number, serve)
    assert "jobs" in shell.run(check)
    assert machines.members().keys() == {1, 2, 3}
    assert shell.run("bbq subscribe jobs --count 1") == "kept\n"


def test_a_dead_node_is_replaced_at_the_same_address(shell, machines):
    serve, wait, *_ = section("cluster", "Replace a dead node")
    dead = machines.members()[3]["node"]
    machines.destroy(3)
    shell.until("bbq cluster status 2>&1", "unreachable")

    machines.install(3)
    machines.start(3, serve)
    shell.run(wait)
    replacement = machines.members()[3]["node"]
    assert replacement != dead
    shell.until(f"bbq cluster transfer-leader {replacement}")
    assert shell.run("bbq subscribe jobs --count 1") == "kept\n"


def test_a_dead_node_is_replaced_at_a_new_address(shell, machines):
    serve, wait, remove, change_address = section("cluster", "Replace a dead node")
    dead = machines.members()[3]["node"]
    machines.destroy(3)
    shell.until("bbq cluster status 2>&1", "unreachable")

    shell.run(remove.replace("3", str(dead)))
    machines.install(4, settings_of=3)
    for machine in machines.shells.values():
        machine.run(machines.localize(change_address))
    for number in (1, 2):
        machines.stop(number)
        machines.start(number, serve)
        shell.until("bbq cluster status", "leader")
    machines.start(4, serve)
    shell.run(wait)
    members = machines.members()
    assert members.keys() == {1, 2, 4}
    shell.until(f"bbq cluster transfer-leader {members[4]['node']}")
    assert shell.run("bbq subscribe jobs --count 1") == "kept\n"


def test_the_survivor_of_a_lost_majority_forms_a_cluster_with_empty_nodes(shell, machines):
    (force_new,) = section("recovery", "Recovering from a lost majority")
    shell.run("bbq cluster status --wait")
    machines.destroy(1)
    machines.destroy(3)
    machines.stop(2)

    assert re.search(r"up to \d+ of term \d+", machines.shells[2].run("bbq check bbq-data"))
    machines.shells[2].run(force_new)
    machines.install(1)
    machines.install(3)
    for number in (2, 1, 3):
        machines.start(number, machines.serve)
    shell.run("bbq cluster status --wait")
    assert shell.run("bbq subscribe jobs --count 1") == "kept\n"
