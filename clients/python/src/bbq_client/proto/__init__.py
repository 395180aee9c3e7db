"""The messages and enums of the API, as protoc generates them; see docs/reference/api.md.

They are registered under this package's name, so they do not clash with your own stubs of the API.
"""

from .admin_service_pb2 import *  # noqa: F403
from .cluster_service_pb2 import *  # noqa: F403
from .message_pb2 import *  # noqa: F403
from .queue_pb2 import *  # noqa: F403
from .queue_service_pb2 import *  # noqa: F403
