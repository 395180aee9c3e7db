"""The rows of the page: a system in one language with one group of settings."""

from dataclasses import dataclass, field

LANGUAGES = {"node": "Node.js", "python": "Python", "go": "Go"}


@dataclass(frozen=True, eq=False)
class Row:
    language: str
    system: str
    #: "tuned" or "defaults", for the library and its server.
    settings: str
    #: "bbq", "redis" or "postgres".
    server: str
    label: str
    description: str
    #: Rough jobs a second at concurrency 8 and 64. They only size the warm-up run.
    guess: tuple[int, int]
    environment: dict[str, str] = field(default_factory=dict)

    @property
    def name(self):
        return f"{self.language}/{self.system}/{self.settings}"

    @property
    def is_bbq(self):
        return self.server == "bbq"

    def is_selected_by(self, selectors):
        """Whether all parts of a selector, such as `go` or `river/tuned`, are in the row's name."""
        parts = {self.language, self.system, self.system.partition("-")[0], self.settings}
        return not selectors or any(set(selector.split("/")) <= parts for selector in selectors)


ROWS = [
    Row("node", "bbq", "defaults", "bbq", "BBQ", "defaults; HTTP/2 with TLS", (70_000, 80_000)),
    Row(
        "node", "bullmq", "tuned", "redis", "BullMQ, tuned",
        "`enableAutoPipelining` of ioredis in the producer, `removeOnComplete: { count: 0 }` in the worker",
        (4_500, 8_000),
    ),
    Row("node", "bullmq", "defaults", "redis", "BullMQ, defaults, no fsync", "defaults", (7_000, 8_000)),
    Row(
        "python", "bbq-asyncio", "defaults", "bbq", "BBQ, asyncio",
        "`AsyncClient` with defaults; HTTP/2 with TLS",
        (25_000, 35_000),
    ),
    Row(
        "python", "bbq-threads", "defaults", "bbq", "BBQ, threads",
        "`Client` with defaults; HTTP/2 with TLS",
        (50_000, 45_000),
    ),
    Row(
        "python", "bbq-generated", "defaults", "bbq", "BBQ, generated client",
        "grpcio's stubs with default fields: one call for each publish and each ack, a thread and a stream for each slot; "
        "HTTP/2 with TLS",
        (2_000, 2_000),
    ),
    Row(
        "python", "dramatiq", "tuned", "redis", "Dramatiq, tuned",
        "`dramatiq_queue_prefetch=1000`, `dramatiq_worker_timeout=100`, no middleware but `Retries`",
        (4_000, 4_000),
        {"dramatiq_queue_prefetch": "1000", "dramatiq_worker_timeout": "100"},
    ),
    Row("python", "dramatiq", "defaults", "redis", "Dramatiq, defaults, no fsync", "defaults", (2_000, 3_000)),
    Row(
        "python", "celery", "tuned", "redis", "Celery, tuned",
        "`task_acks_late`, `task_reject_on_worker_lost`, `task_ignore_result`, `broker_pool_limit=16`, "
        "`worker_prefetch_multiplier=64`, `--pool=threads`; no rate limits, remote control, gossip, mingle or heartbeat",
        (600, 600),
    ),
    Row(
        "python", "celery", "defaults", "redis", "Celery, defaults, no fsync",
        "defaults: one child process for each slot, and a job is acked before it runs",
        (900, 900),
    ),
    Row("go", "bbq", "defaults", "bbq", "BBQ", "defaults; HTTP/3 with TLS", (75_000, 75_000)),
    Row("go", "bbq-http2", "defaults", "bbq", "BBQ, HTTP/2", "`transport = \"http2\"`, with TLS", (75_000, 75_000)),
    Row(
        "go", "asynq", "tuned", "redis", "asynq, tuned",
        "`PoolSize: 80`, `TaskCheckInterval: 10ms`",
        (2_300, 2_300),
    ),
    Row("go", "asynq", "defaults", "redis", "asynq, defaults, no fsync", "defaults", (10_000, 10_000)),
    Row(
        "go", "river", "tuned", "postgres", "River, tuned",
        "`FetchCooldown: 1ms` (the minimum) and `FetchPollInterval: 5ms` in the worker, 16 connections",
        (3_000, 11_000),
    ),
    Row(
        "go", "river", "defaults", "postgres", "River, defaults",
        "defaults: a worker fetches at most every 100 ms, and only for its free slots",
        (80, 640),
    ),
]  # fmt: skip
