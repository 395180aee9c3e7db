"""The kubectl commands that deploy/helm/setup uses, for the pods of chart.py. It is run as a program.

The file in $PODS describes the pods. Secrets are directories next to it.
"""

import json
import os
import shutil
import signal
import sys
from pathlib import Path

from launcher import eventually
from network import Relay, fetch

DESCRIPTION = Path(os.environ["PODS"])
PODS, SECRETS = json.loads(DESCRIPTION.read_text()), DESCRIPTION.parent / "secrets"

match sys.argv[1:]:
    case ["-n", "default", "get", "statefulset", "bbq", "-o", "jsonpath={.spec.replicas}"]:
        print(len(PODS), end="")
    case ["-n", "default", "exec", "-c", "bbq", pod, "--", *command]:
        os.chdir(PODS[pod]["directory"])
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.execvp(command[0], command)
    case ["-n", "default", "exec", "-i", "-c", "bbq", pod, "--", *command]:
        os.chdir(PODS[pod]["directory"])
        os.execvp(command[0], command)
    case ["-n", "default", "wait", "--for=condition=Ready", _, pod]:
        eventually(f"{pod} to be ready", lambda: fetch(PODS[pod.removeprefix("pod/")]["operations"], "/readyz") is not None)
    case ["-n", "default", "port-forward", pod, ports]:
        Relay(lambda: [PODS[pod.removeprefix("pod/")]["port"]], int(ports.removesuffix(":6789")))
        print("Forwarding from", ports, flush=True)
        signal.pause()
    case ["-n", "default", "delete", "secret", name, "--ignore-not-found"]:
        shutil.rmtree(SECRETS / name, ignore_errors=True)
    case ["-n", "default", "create", "secret", "generic", name, source]:
        shutil.copytree(source.removeprefix("--from-file="), SECRETS / name)
    case unknown:
        sys.exit(f"kubectl.py does not know {unknown}")
