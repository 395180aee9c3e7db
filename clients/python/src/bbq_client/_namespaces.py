"""The namespace of a request, which each call repeats in a header so that a proxy can route by it.

A queue or topic named `NS/name` is in the namespace NS. Namespaces may be served by different clusters.
"""

from __future__ import annotations

import re

from .proto import CreateTokenRequest, TransactRequest

NAMESPACE_HEADER = "bbq-namespace"

# The fields of requests that hold the name of a queue, topic or schedule, or the prefix of such names.
_NAME_FIELDS = ("queue", "topic", "name", "prefix")
# Other characters may not fit into a header. The server rejects such a name.
_NAMESPACE = re.compile(r"([A-Za-z0-9._-]+)/")


def namespace_of(request: object) -> str:
    """The namespace of the first queue or topic that `request` names; empty if there is none."""
    if isinstance(request, TransactRequest):
        return namespace_of(next(iter(request.acks or request.publishes), None))
    if not isinstance(request, CreateTokenRequest):
        for field in _NAME_FIELDS:
            if name := getattr(request, field, ""):
                return match[1] if (match := _NAMESPACE.match(name)) else ""
    return ""
