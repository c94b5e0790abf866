"""Prints the output of all instances of a service, each line prefixed with its instance."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from raftos.client import AsyncClient
from raftos.errors import NotFound, RaftosError, Unavailable
from raftos.rpc.machines import Piece
from raftos.state.domains.services import ServiceDetail
from raftos_cli.task.printer import Printer

POLL_S = 1.0
MAX_LINE_BYTES = 64 * 1024


def _tasks_of(service: ServiceDetail) -> list[str]:
    """Return the tasks whose logs to show, including the last failed one if the service is unhealthy."""
    failed = [service.failure.task] if service.failure is not None and service.state != "healthy" else []
    started = [each.id for each in service.instances if each.node and each.state != "pending"]
    return list(dict.fromkeys(failed + started))


async def print_logs(
    client: AsyncClient, printer: Printer, name: str, *, tail: int | None, follow: bool
) -> None:
    """With `follow`, also print new instances, until the service is removed."""
    service = await client.services.show(name)
    if not follow:
        for task in _tasks_of(service):
            await _print(client, printer, task, tail, follow=False)
        return
    readers: dict[str, asyncio.Task[None]] = {}
    try:
        while True:
            for task in _tasks_of(service):
                if task not in readers:
                    readers[task] = asyncio.create_task(_print(client, printer, task, tail, follow=True))
            await asyncio.sleep(POLL_S)
            for reader in filter(asyncio.Task.done, readers.values()):
                reader.result()
            with suppress(Unavailable):
                service, tail = await client.services.show(name, stale=True), None
    except NotFound:
        await asyncio.gather(*readers.values())
    finally:
        for reader in readers.values():
            reader.cancel()


async def _print(client: AsyncClient, printer: Printer, task: str, tail: int | None, *, follow: bool) -> None:
    prefix = f"[{task}] ".encode()
    unfinished: dict[str, Piece] = {}
    try:
        async for piece in client.tasks.logs(task, tail=tail, follow=follow):
            if piece.stream == "gap" or printer.run.output.as_json:
                printer.write(task, piece)
                continue
            before = unfinished.pop(piece.stream, None)
            *lines, rest = ((before.data if before else b"") + piece.data).split(b"\n")
            if len(rest) > MAX_LINE_BYTES:
                lines.append(rest)
            elif rest:
                unfinished[piece.stream] = Piece(piece.time_ms, piece.stream, rest)
            printer.write(
                task, Piece(piece.time_ms, piece.stream, b"".join(prefix + line + b"\n" for line in lines))
            )
    except RaftosError as error:
        printer.fail(f"the output of {task} is incomplete: {error.message}")
    for piece in unfinished.values():
        printer.write(task, Piece(piece.time_ms, piece.stream, prefix + piece.data + b"\n"))
