"""Publishes one message to the queue QUEUE with `bbq_client.http3`, and prints the result."""

import asyncio
import os
import sys

from bbq_client import BbqError, http3, proto


async def main():
    async with http3.connect() as channel:
        publish = channel.unary_unary(
            "/bbq.v1.QueueService/Publish",
            proto.PublishRequest.SerializeToString,
            proto.PublishResponse.FromString,
        )
        print(await publish(proto.PublishRequest(queue=os.environ["QUEUE"], messages=[{}])))


try:
    asyncio.run(main())
except BbqError as error:
    sys.exit(str(error))
