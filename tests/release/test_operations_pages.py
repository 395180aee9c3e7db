"""Runs the blocks of the pages in docs/operations that set up, back up and repair servers."""

import re

from conftest import blocks
from launcher import HOST, free_port


def test_a_cluster_forms_from_its_files_and_returns_from_a_backup_with_the_same_ca(shell):
    files, settings = blocks("operations/cluster.md")
    shell.run(files)
    addresses = [f"{HOST}:{free_port()}" for _ in range(3)]
    for number, address in enumerate(addresses, 1):
        own = settings.replace("0.0.0.0:6789", address).replace('advertise = "10.0.0.1:6789"', "")
        own = re.sub(r"10\.0\.0\.(\d):6789", lambda match: addresses[int(match[1]) - 1], own)
        (shell.directory / f"{number}.toml").write_text(own)
    url = ",".join(f"https://{address}" for address in addresses)
    token = (shell.directory / "admin.token").read_text().strip()
    profile = shell.directory / "profile.toml"
    profile.touch(0o600)
    profile.write_text(f'url = "{url}"\nca = "ca.pem"\ntoken = "{token}"\n')
    bbq = "bbq --profile profile.toml"

    def start():
        serve = "exec bbq serve --config {0}.toml --data-dir node-{0} --operations-listen {1}:0 --set web.listen=off"
        nodes = [shell.start(serve.format(number, HOST)) for number in (3, 2, 1)]
        shell.run(f"until {bbq} cluster status --wait; do sleep 0.1; done")
        return nodes

    nodes = start()
    shell.run(f"{bbq} queue create jobs; {bbq} publish jobs kept; {bbq} backup saved")
    for node in nodes:
        node.stop()
    shell.run("rm -r node-?; bbq restore saved --data-dir node-2 --force-new-cluster --keep-tokens")
    start()
    assert shell.run(f"{bbq} subscribe jobs --count 1").strip() == "kept"
