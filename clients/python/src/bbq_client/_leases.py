"""Keeping leases: those of deliveries that are not settled are extended when half of their time is over.

Only the monotonic clock counts: the server's wall clock may be another.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from .errors import BbqError

if TYPE_CHECKING:
    from .client import AsyncClient
    from .delivery import AsyncDelivery

# The shortest lease there is.
LEASE_MIN = 1.0


class Leases:
    """The leases of what one subscription holds. `lose` is called with the receipts whose leases cannot be extended."""

    def __init__(
        self,
        client: AsyncClient,
        queue: str,
        held: dict[int, AsyncDelivery],
        length: float,
        lose: Callable[[set[str]], None],
    ) -> None:
        self._client, self._queue, self._held, self._lose = client, queue, held, lose
        # How long they last: as long as was asked for, or as the longest that came.
        self.length = max(length, LEASE_MIN)
        self._task: asyncio.Task[None] | None = None

    def keep(self) -> None:
        """Keeps what is held, until nothing is."""
        if self._task is None and self._held:
            self._task = asyncio.create_task(self._keep())

    def stop(self) -> None:
        """Keeps nothing any more."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def _keep(self) -> None:
        loop = asyncio.get_running_loop()
        while self._held:
            # What is found at a quarter of its time before it is due, is due the next time.
            await asyncio.sleep(self.length / 8)
            half = loop.time() + self.length / 2
            if due := [delivery for delivery in self._held.values() if delivery._until < half]:
                await self._extend(due)
        self._task = None

    async def _extend(self, due: list[AsyncDelivery]) -> None:
        now, length = asyncio.get_running_loop().time(), self.length
        try:
            # An answer that takes longer than what is left of the leases is worth nothing.
            timely = self._client.with_deadline(length / 4)
            failed = await timely.extend(self._queue, [delivery.receipt for delivery in due], length)
        except BbqError:
            # They are still due.
            return
        lost = {failure.receipt for failure in failed}
        for delivery in due:
            if delivery.receipt not in lost:
                # The server counts from some moment after this one.
                delivery._until = now + length
        if lost:
            self._lose(lost)
