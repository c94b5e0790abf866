"""Jobs: preparing the copy of a task for a client without the SDK, such as the dashboard."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from raftos.errors import Conflict, NoQuorum, NotEnabled, NotFound
from raftos.rpc.base import Verb
from raftos.state.command import described
from raftos.state.domains.tasks.spec import MAX_COUNT, Id, Spec


class PrepareCopy(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Give the copy of a task an edited command and today's stored inputs. Nothing is submitted.

    Like `raftos run`, it claims the items in the output folder. Upload `contents`, and then submit `spec`.
    """

    id: Id
    spec: Annotated[Spec, described("From `tasks.definition`, with the values of its variables.")]
    items: Annotated[tuple[str, ...], described("From `tasks.definition`.", maxItems=MAX_COUNT)] = ()
    command: Annotated[str | None, described("Replaces the program; in shell syntax.")] = None
    manifest: Annotated[dict[str, Any] | None, described("The contents of a job's manifest.")] = None
    name: Annotated[str | None, described("The copy's name.")] = None
    team: Annotated[str | None, described("The team that will own the copy.")] = None
    together: Annotated[int | None, described("The size of its groups.", minimum=1)] = None


class PreparedCopy(msgspec.Struct, frozen=True):
    """`spec` is null if the task is an update, and no item is out of date."""

    spec: Spec | None
    items: list[str] = []
    contents: Annotated[
        dict[str, str], described("The texts of new files beside the manifest, by name.")
    ] = {}


PREPARE_COPY = Verb(
    name="jobs.prepare_copy",
    request=PrepareCopy,
    answer=PreparedCopy,
    raises=(Conflict, NotFound, NotEnabled, NoQuorum),
)

VERBS = (PREPARE_COPY,)
