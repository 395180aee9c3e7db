"""These tests need bbq and the tools that they test on the PATH, and tests/python in PYTHONPATH. deploy/check runs them."""

import os
from contextlib import ExitStack

import pytest

# The tests start programs while gRPC runs. Its handlers for fork are of no use before an exec.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
pytest.register_assert_rewrite("application", "kube")


@pytest.fixture
def cleanup():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def namespace(tmp_path, cleanup):
    # After `register_assert_rewrite`.
    from kube import Namespace

    return Namespace(tmp_path, cleanup)
