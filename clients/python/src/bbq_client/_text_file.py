"""The reader of the text files that people write: profiles, tokens, certificates and keys."""

import errno
import os
from contextlib import suppress

# The limit also stops a read from a device that has no end.
FILE_BYTES_MAX = 16 << 20


def read_text(path: str | os.PathLike[str]) -> str:
    """Returns UTF-8 text without its byte order mark. Raises OSError, whose `strerror` has the cause."""
    with open(path, "rb") as file:
        content = file.read(FILE_BYTES_MAX + 1)
    if len(content) > FILE_BYTES_MAX:
        raise OSError(
            errno.EFBIG, f"it is larger than {FILE_BYTES_MAX >> 20} MiB; check that it is the right file"
        )
    # UTF-16 without a byte order mark is often valid UTF-8.
    if b"\0" not in content:
        with suppress(UnicodeDecodeError):
            return content.decode("utf-8-sig")
    raise OSError(
        errno.EILSEQ,
        "it is not UTF-8 text; save it as UTF-8 (PowerShell's > writes UTF-16), or convert DER to PEM",
    )
