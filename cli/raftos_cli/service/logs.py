"""Prints the output of all instances of a service, each line prefixed with its instance."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import NamedTuple

from raftos.client import AsyncClient
from raftos.errors import Denied, NotFound, RaftosError, Unavailable
from raftos.rpc.machines import Piece
from raftos.state.domains.services import ServiceDetail
from raftos_cli.common.base import Invocation
from raftos_cli.task.printer import Printer

POLL_S = 1.0
MAX_LINE_BYTES = 64 * 1024


class Selection(NamedTuple):
    follow: bool = False
    tail: int | None = None
    previous: bool = False
    since_ms: int | None = None


def _tasks_of(service: ServiceDetail) -> list[str]:
    """Return the tasks whose logs to show, including the last failed one if the service is unhealthy."""
    failed = [service.failure.task] if service.failure is not None and service.state != "healthy" else []
    started = [each.id for each in service.instances if each.node and each.state != "pending"]
    return list(dict.fromkeys([*failed, *started, *filter(None, [service.before_task])]))


def print_service(run: Invocation, printer: Printer, name: str, selection: Selection) -> None:
    """Print the output of a service's instances, with a client of its own. Blocks."""

    async def read() -> None:
        async with AsyncClient(list(run.endpoints) or None, run.context, timeout_s=run.timeout_s) as client:
            await print_logs(client, printer, name, selection)

    asyncio.run(read())


async def print_logs(client: AsyncClient, printer: Printer, name: str, selection: Selection) -> None:
    """Print the output of a service's instances.

    With `follow`, also print new instances, until the service is removed. Raises Denied if the caller may
    not see the instances, and NotFound if none of them has its output any more.
    """
    service = await client.services.show(name)
    await _require_visible(client, service)
    current = _tasks_of(service)
    ended = [task for task in service.previous if selection.previous and task not in current]
    found = [
        await _print(client, printer, task, selection._replace(follow=False))
        for task in (ended if selection.follow else ended + current)
    ]
    if not selection.follow:
        if found and not any(found):
            raise NotFound(f"no output of {name} was found; `raftos service show {name}` lists its instances")
        return
    readers: dict[str, asyncio.Task[bool]] = {}
    try:
        while True:
            for task in _tasks_of(service):
                if task not in readers:
                    with suppress(Unavailable):  # The reader reports that.
                        await _require_visible(client, service)
                    readers[task] = asyncio.create_task(_print(client, printer, task, selection))
            await asyncio.sleep(POLL_S)
            for reader in filter(asyncio.Task.done, readers.values()):
                reader.result()
            with suppress(Unavailable):
                service, selection = (
                    await client.services.show(name, stale=True),
                    selection._replace(tail=None),
                )
    except NotFound:
        await asyncio.gather(*readers.values())
    finally:
        for reader in readers.values():
            reader.cancel()


async def _require_visible(client: AsyncClient, service: ServiceDetail) -> None:
    """Raise Denied if the tasks of a service's instances are not found: they exist, so they are hidden."""
    tasks = [each.id for each in service.instances if each.version is not None]
    if tasks and not await client.tasks.show_many(tasks):
        raise Denied(
            f"the output of {service.name} belongs to {service.owner!r}, and your policy shows only your own "
            f"tasks; `raftos service show {service.name}` has its state"
        )


async def _print(client: AsyncClient, printer: Printer, task: str, selection: Selection) -> bool:
    """Print one instance's output, each line prefixed with its task's id. Return whether it was found."""
    prefix = f"[{task}] ".encode()
    unfinished: dict[str, Piece] = {}
    try:
        async for piece in client.tasks.logs(task, tail=selection.tail, follow=selection.follow):
            if piece.stream == "gap":
                printer.run.output.say(
                    f"{task}: {piece.missing_bytes or 'any further'} bytes of output were not kept."
                )
            elif piece.time_ms < (selection.since_ms or 0):
                continue
            if piece.stream == "gap" or printer.run.output.as_json:
                if printer.run.output.as_json:
                    printer.write(task, piece, gap_is_error=False)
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
    except NotFound as error:
        printer.fail(f"the output of {task} is missing: {error.message}")
        return False
    except RaftosError as error:
        printer.fail(f"the output of {task} is incomplete: {error.message}")
    for piece in unfinished.values():
        printer.write(task, Piece(piece.time_ms, piece.stream, prefix + piece.data + b"\n"))
    return True
