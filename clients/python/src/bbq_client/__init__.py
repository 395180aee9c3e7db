"""The Python client of BBQ, a durable message queue.

Start with `Client.connect()`, or with `AsyncClient.connect()` under asyncio. The client speaks gRPC over
HTTP/2. `Tasks` turns functions into jobs. All durations are in seconds.
"""

from . import proto
from ._failures import RetryAfter, Snooze
from ._handling import Handler, Middleware
from ._telemetry import TelemetryOptions
from .blocking import Client, Publisher, Subscription
from .client import DEADLINE, AsyncClient
from .delivery import AsyncDelivery, Delivery
from .errors import *  # noqa: F403
from .errors import __all__ as _errors
from .jobs import Cancellation, DropReason, EarlierError, JobState, MessageDetails, MessageStatus, Pause
from .message import Message, Nack, Published, Routes
from .profile import Profile
from .publisher import AsyncPublisher
from .settings import CircuitBreaker, RateLimit, RetryBackoff
from .subscription import AsyncSubscription
from .tasks import Job, JobContext, JobFailed, ResultLost, Task, TaskCrashed, Tasks, TaskTimeout, current_job

__all__ = [
    "DEADLINE",
    "AsyncClient",
    "AsyncDelivery",
    "AsyncPublisher",
    "AsyncSubscription",
    "Cancellation",
    "CircuitBreaker",
    "Client",
    "Delivery",
    "DropReason",
    "EarlierError",
    "Handler",
    "Job",
    "JobContext",
    "JobFailed",
    "JobState",
    "Message",
    "MessageDetails",
    "MessageStatus",
    "Middleware",
    "Nack",
    "Pause",
    "Profile",
    "Published",
    "Publisher",
    "RateLimit",
    "ResultLost",
    "RetryAfter",
    "RetryBackoff",
    "Routes",
    "Snooze",
    "Subscription",
    "Task",
    "TaskCrashed",
    "TaskTimeout",
    "Tasks",
    "TelemetryOptions",
    "current_job",
    "proto",
    *_errors,
]
