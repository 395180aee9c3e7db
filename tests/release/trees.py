"""Finds the trees of the state database that have no rows, so that a stored sample covers every layout.

The formats are documented in crates/store/src: backup/file.rs, blobs/format.rs and ids/tables.rs.
"""

import io
import re
import struct

from conftest import ROOT

BACKUP_HEADER_BYTES = 48
ROWS_KIND = 1
# The tables of the tree `ids`, by the first byte of their keys.
ID_TABLES = {0: "ids/sizes", 1: "ids/hashes", 2: "ids/records", 3: "ids/log", 4: "ids/purges"}
# No other tree with values in blob files has keys of this length.
PAGE_BODIES_KEY_BYTES = 14


def all_trees():
    """Read from the server's source, so that a new tree needs rows too."""
    source = (ROOT / "crates/store/src/state/mod.rs").read_text()
    trees = set(re.findall(r"^ +(?:pub\S* )?(\w+): Tree,$", source, re.MULTILINE))
    assert "meta" in trees, "StateDb does not declare its trees as expected"
    return trees | set(ID_TABLES.values())


def byte_strings(data):
    """Splits `data` into strings that each have a varint length prefix."""
    stream = io.BytesIO(data)
    while stream.tell() < len(data):
        length = shift = 0
        while (byte := stream.read(1)[0]) >= 0x80:
            length |= (byte & 0x7F) << shift
            shift += 7
        yield stream.read(length | byte << shift)


def trees_in_backup(path):
    trees = set()
    with path.open("rb") as file:
        file.seek(BACKUP_HEADER_BYTES)
        while header := file.read(8):
            length, _crc = struct.unpack(">II", header)
            block = file.read(length)
            if block[4] == ROWS_KIND:
                name, *rows = byte_strings(block[5:])
                trees.add(name.decode())
                if name == b"ids":
                    trees.update(ID_TABLES[key[0]] for key in rows[::2])
    return trees


def has_page_bodies(directory):
    for path in (directory / "bodies").iterdir():
        data = path.read_bytes()
        index = data[16 : int.from_bytes(data[8:12])]
        if any(len(key) == PAGE_BODIES_KEY_BYTES for key in byte_strings(index)):
            return True
    return False


def empty_trees(backup, directory):
    """`backup` is of the last checkpoint in `directory`, which has the one tree that backups leave out."""
    filled = trees_in_backup(backup) | ({"page_bodies"} if has_page_bodies(directory) else set())
    return sorted(all_trees() - filled)
