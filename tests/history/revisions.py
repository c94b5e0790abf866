"""Checks that revisions form one total order of all writes, across keys, consistent with real time.

* Each write has one revision, for all of its keys and all observers, and no two writes share one.
* A key has the same contents at a given revision for every observer.
* A write that starts after another was acknowledged or read has a higher revision.
* A read that starts after a write of a key was acknowledged sees that revision or a later one.

This finds violations that per-key checks cannot: a torn transaction, two leaders that assign the same
revisions, and writes to different keys that are out of order.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from tests.history.operations import Cell, Outcome, Read, Violation, Write


def check_revisions(operations: Sequence[Read | Write]) -> None:
    """Check a history against the rules for revisions. Raises Violation."""
    _check_contents(operations)
    _check_order(operations, _revisions(operations))


def _revisions(operations: Sequence[Read | Write]) -> dict[int, int]:
    """Map the position of each write in `operations` to its revision, if any client observed it."""
    revisions: dict[int, int] = {}
    writes: dict[int, int] = {}
    for number, revision in _reported_revisions(operations):
        known = revisions.setdefault(number, revision)
        if known != revision:
            raise Violation(f"{operations[number]} has revision {known} and {revision}")
        first = writes.setdefault(revision, number)
        if first != number:
            raise Violation(f"two writes of revision {revision}: {operations[first]}; {operations[number]}")
    return revisions


def _reported_revisions(operations: Sequence[Read | Write]) -> Iterator[tuple[int, int]]:
    """Yield (position of a write, revision) for each revision reported to its writer or to a reader."""
    written = {
        value: number
        for number, each in enumerate(operations)
        if isinstance(each, Write)
        for value in each.writes.values()
        if value is not None
    }
    for number, each in enumerate(operations):
        if isinstance(each, Write):
            if each.revision is not None:
                yield number, each.revision
            continue
        for key, revision in each.revisions.items():
            writer = written.get(each.found[key].value)
            if writer is not None:
                yield writer, revision


def _check_contents(operations: Sequence[Read | Write]) -> None:
    content: dict[tuple[str, int], Cell] = {}
    for key, revision, cell in _seen(operations):
        known = content.setdefault((key, revision), cell)
        if known != cell:
            raise Violation(f"{key} of revision {revision} was {known} and {cell}")


def _seen(operations: Sequence[Read | Write]) -> Iterator[tuple[str, int, Cell]]:
    """Yield every observed (key, revision, cell), from both reads and acknowledged writes."""
    for operation in operations:
        if isinstance(operation, Read):
            for key, revision in operation.revisions.items():
                yield key, revision, operation.found[key]
        elif operation.outcome is Outcome.DONE and operation.revision is not None:
            for key, version in operation.versions.items():
                value = operation.writes[key]
                assert value is not None
                yield key, operation.revision, Cell(version, value)


def _check_order(operations: Sequence[Read | Write], revisions: Mapping[int, int]) -> None:
    """Check in time order that no operation's revision is below those known when it started.

    This also applies to a write of unknown outcome, if a read revealed its revision.
    """
    events = [(each.invoked, 0, number) for number, each in enumerate(operations)]
    events += [(each.returned, 1, number) for number, each in enumerate(operations)]
    known, of_key = 0, dict[str, int]()
    floors: dict[int, tuple[int, dict[str, int]]] = {}
    for _, returns, number in sorted(events):
        operation = operations[number]
        if not returns:
            keys = operation.found if isinstance(operation, Read) else ()
            floors[number] = known, {key: of_key.get(key, 0) for key in keys}
            continue
        floor, key_floors = floors.pop(number)
        if isinstance(operation, Read):
            _check_read(operation, key_floors)
            known = max(known, *operation.revisions.values(), 0)
        elif (revision := revisions.get(number)) is not None:
            if revision <= floor:
                raise Violation(f"{operation} has revision {revision}, {floor} was known before it")
            known = max(known, revision)
            for key in operation.versions:
                of_key[key] = max(of_key.get(key, 0), revision)


def _check_read(read: Read, floors: dict[str, int]) -> None:
    for key, revision in read.revisions.items():
        if revision < floors[key]:
            raise Violation(
                f"{read} by {read.client} is of revision {revision}, {floors[key]} came before it"
            )
