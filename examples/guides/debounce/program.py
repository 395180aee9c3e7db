import time
from datetime import UTC, datetime

from bbq_client.tasks import Tasks

tasks = Tasks("shop")


@tasks.task
def reindex(document: int) -> None: ...


def on_edit(document: int, now: float) -> str:
    end = (int(now) // 60 + 1) * 60
    due = datetime.fromtimestamp(end + 5, UTC)  # The 5 s allow for clocks that differ.
    job = reindex.using(id=f"reindex-{document}-{end}", deliver_at=due).enqueue(document)
    return "shared" if job.duplicate else "new"


now = time.time()
print(on_edit(7, now), on_edit(7, now), on_edit(7, now + 60))
