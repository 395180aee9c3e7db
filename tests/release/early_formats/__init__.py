"""Samples of the early builds whose backups `bbq restore` converts. test_stored_early.py tests them.

A sample is stored/format-N/NAME.tar.gz, and holds:

    backup         made by `bbq backup` of that build
    old/           the files of the data directory that no backup has; in a cluster, those of the first node
    old-joined/    in a cluster, the same files of a node that joined
    record.json    the state that the build's own API showed during the backup, and the tokens' secrets

NAME is `standalone`, `cluster` or `acked-id`. The last has only the deduplication ID of an acked message, which can
make a restore stop.
"""

from pathlib import Path

STORED = Path(__file__).resolve().parents[1] / "stored"
# The commit of each format.
COMMITS = {1: "35b11d44", 3: "70334f20", 6: "4ebe5084", 13: "0334c027"}
# The delay of every retry that still waits in a sample. Formats 1 and 3 do not show when a retry is due.
RETRY_DELAY_SECONDS = 6 * 3600


def sample_names(version):
    return ["standalone", "acked-id", *(["cluster"] if version >= 3 else [])]


def archive(version, name):
    return STORED / f"format-{version}" / f"{name}.tar.gz"
