"""Temporal's side of `chain-3`: a worker, and an HTTP listener that runs one workflow for each request.

Arguments: the port of Temporal's server, and the port to listen on.
"""

import asyncio
import contextlib
import sys
import uuid
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

QUEUE = "bench"


@activity.defn
async def step(_body: str) -> None:
    """Does nothing."""


@workflow.defn
class Chain:
    """Three activities in sequence."""

    @workflow.run
    async def run(self, body: str) -> str:
        """Passes the request's body to each activity."""
        for _ in range(3):
            await workflow.execute_activity(step, body, start_to_close_timeout=timedelta(minutes=1))
        return "ok"


async def main() -> None:
    """Serves until the process is killed."""
    client = await Client.connect(f"127.0.0.1:{sys.argv[1]}")

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError):
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                body = await reader.readexactly(int(head.partition(b"content-length:")[2].split()[0]))
                result = await client.execute_workflow(Chain.run, body.decode(), id=uuid.uuid4().hex, task_queue=QUEUE)
                writer.write(f"HTTP/1.1 200 OK\r\ncontent-length: {len(result)}\r\n\r\n{result}".encode())

    runner = UnsandboxedWorkflowRunner()
    async with Worker(client, task_queue=QUEUE, workflows=[Chain], activities=[step], workflow_runner=runner):
        listener = await asyncio.start_server(serve, "127.0.0.1", int(sys.argv[2]))
        await listener.serve_forever()


if __name__ == "__main__":
    asyncio.run(main())
