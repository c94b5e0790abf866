"""Finds today's inputs of a job or a step, and decides with its output folder which items run.

Jobs, flows and triggers all pass through `select`, so their results have one order and one kind of record.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, NamedTuple

from msgspec.structs import replace

from raftos.client.core import Core
from raftos.client.jobs.owners import Owner
from raftos.client.jobs.plans import KEPT, ItemState, UpdatePlan, plan_of, state_of
from raftos.client.jobs.recipes import current_recipe, input_digests
from raftos.client.jobs.stored_files import path_of, paths_matching
from raftos.client.jobs.stored_inputs import FoundInputs, StoredRequest, find_inputs, no_match
from raftos.client.jobs.stored_outputs import writers_of
from raftos.client.tasks.arrays import split_array
from raftos.common.backoff import backoff
from raftos.common.textinput import warn
from raftos.common.wording import first_names
from raftos.errors import Conflict, NotEnabled
from raftos.rpc.access import WHOAMI, WhoAmI
from raftos.state.domains.files.origin_types import input_of
from raftos.state.domains.tasks import pipeline_types as pipelines
from raftos.state.domains.tasks.job_types import Batch, BatchMode, Recipe
from raftos.state.domains.tasks.pipeline_types import (
    ItemClaim,
    ItemRecord,
    Pipeline,
    ResultWriter,
    SharedRecipe,
)

OVERTAKEN_S = 60
"""How long a run begins again while other runs of its pipeline overtake it."""
_MAX_NAMED_RESULTS = 3
"""Enough to recognize them."""


@dataclass(frozen=True, kw_only=True)
class Draft:
    """A packaged job or step, whose stored inputs have no versions yet."""

    name: str
    owner: Owner
    arguments: Mapping[str, Any]
    """For `tasks.submit`, with the values of all variables."""
    recipe: Recipe
    stored: StoredRequest | None
    script_sha256: str = ""
    local_inputs: Mapping[str, str] = field(default_factory=dict)
    uses_position: bool = False
    mode: BatchMode = "all"
    may_be_empty: bool = False
    """Whether it is no error that `each_file` matches nothing."""
    changed_paths: Sequence[str] | None = None
    """If set, only these matches of `each_file` are considered."""
    retries_failures: bool = True


class Selection(NamedTuple):
    found: FoundInputs
    recipe: Recipe
    digests: list[str]
    """Of the own inputs of each of `found.items`."""
    batch: Batch | None = None
    plan: UpdatePlan | None = None
    """None unless the folder's records have decided which items run."""
    kept: Mapping[str, str] = {}
    """The task whose stored result stands for each skipped item."""


async def select(core: Core, draft: Draft) -> Selection:
    """Find a run's inputs, and claim the items that it will run.

    Raises InvalidInput, Denied, Conflict, and NotEnabled for an update during a rolling upgrade.
    """
    deadline_s = time.monotonic() + OVERTAKEN_S
    pauses = backoff(0.1, 5)
    while True:
        run = _Run(core, draft)
        await run.begin()
        selection = await run.decide()
        try:
            await run.claim(selection)
        except Conflict:
            if time.monotonic() > deadline_s:
                raise
            await asyncio.sleep(random.uniform(0, next(pauses)))  # noqa: S311 - jitter
        else:
            return selection


async def preview(core: Core, draft: Draft) -> Selection:
    """Like `select`, without a change in the cluster."""
    run = _Run(core, draft)
    await run.pretend_to_begin()
    return await run.decide()


def _left_out(results: set[str]) -> str:
    names = first_names([*map(repr, sorted(results))], _MAX_NAMED_RESULTS)
    return f"the job's own results are no inputs: {names}; to process them, give another --name or folder"


class _Run:
    """One attempt of `select`."""

    def __init__(self, core: Core, draft: Draft) -> None:
        self._core = core
        self._draft = draft
        self._pipeline: Pipeline | None = None
        """None without an output folder, and during a rolling upgrade."""
        self._batch: Batch | None = None
        self._has_records = False
        self._records: dict[str, ItemRecord] = {}
        self._hidden: set[str] = set()
        """The recorded items that may still be inputs, although the owner's grants do not show them."""
        self._pattern = draft.stored.each_file if draft.stored else None
        arguments = draft.arguments
        has_items = bool(arguments.get("items") or self._pattern)
        self._is_recorded = has_items and (arguments.get("together") or 1) == 1
        """Whether the pipeline has a record of each item."""
        self._mode: BatchMode = draft.mode if self._is_recorded else "all"

    async def _find_pipeline(self) -> Pipeline:
        draft = self._draft
        principal = f"team:{draft.owner.name}"
        if not draft.owner.is_team:
            principal = (await self._core.ask(WHOAMI, WhoAmI())).principal
        if not principal:
            raise NotEnabled("--update needs every member to run 0.13.0; finish the upgrade")
        project = draft.recipe.project if self._is_recorded else ""
        return Pipeline(path_of(draft.arguments["output_to"]), draft.name, principal, project)

    async def begin(self) -> None:
        if not self._draft.arguments.get("output_to"):
            return
        is_update = self._mode == "update"
        recipe = self._shared_recipe(self._draft.recipe)
        try:
            pipeline = await self._find_pipeline()
            command = pipelines.BeginRun(pipeline, recipe, skips=self._mode != "all", exclusive=is_update)
            begun = await self._core.command(command, pipelines.BegunRun)
        except NotEnabled:
            if is_update:
                raise
            return
        self._pipeline = replace(pipeline, name=begun.name)
        self._batch = Batch(begun.name, begun.as_of, self._mode)
        self._has_records = begun.has_records

    async def pretend_to_begin(self) -> None:
        if self._mode != "all":
            self._pipeline = await self._find_pipeline()
            self._has_records = True

    async def decide(self) -> Selection:
        draft = self._draft
        found = await find_inputs(self._core, draft.stored, draft.arguments, draft.changed_paths)
        results = await self._own_results(found)
        if results:
            found = found.only([item for item in found.items if item not in results])
        recipe = await current_recipe(self._core, draft.recipe, draft.arguments, found)
        digests = input_digests(found.items, draft.local_inputs, found, uses_position=draft.uses_position)
        selection = Selection(found, recipe, digests, self._batch)
        if self._pipeline and self._mode != "all":
            selection = await self._compare(self._pipeline, selection, results)
        pattern = self._pattern
        if pattern and not (found.items or draft.may_be_empty or self._was_emptied(pattern)):
            raise no_match(pattern, _left_out(results) if results else "")
        if results and self._mode == "all":
            warn(_left_out(results))
        return selection

    def _was_emptied(self, pattern: str) -> bool:
        """Whether an update's pattern matches a former input. Otherwise it is mistyped."""
        return self._mode == "update" and bool(paths_matching(pattern, map(input_of, self._records)))

    async def _own_results(self, found: FoundInputs) -> set[str]:
        """Return the matches of `each_file` that are results of this work in its folder."""
        if self._pipeline is None:
            return set()
        prefix = self._pipeline.path.rstrip("/") + "/"
        inside = {
            match.path.removeprefix(prefix): item
            for item, match in found.matches.items()
            if match.path.startswith(prefix)
        }
        writers = await writers_of(self._core, self._pipeline.path, list(inside))
        return {inside[name] for name, writer in writers.items() if self._is_own(self._pipeline, writer)}

    def _is_own(self, pipeline: Pipeline, writer: ResultWriter) -> bool:
        """An update's script also runs under other names and owners, as when a trigger follows a job."""
        draft = self._draft
        has_same_script = bool(draft.script_sha256) and writer.script_sha256 == draft.script_sha256
        if has_same_script and (writer.is_update or self._mode == "update"):
            return True
        has_same_owner = writer.owner == draft.owner.name or pipeline.principal in writer.heirs
        return has_same_owner and writer.name == pipeline.name

    def _shared_recipe(self, recipe: Recipe) -> SharedRecipe:
        variables = pipelines.variables_digest(self._draft.arguments.get("env") or {})
        return SharedRecipe(recipe.script, recipe.libraries, pipelines.digest_of(recipe.settings, variables))

    async def _compare(self, pipeline: Pipeline, selection: Selection, results: set[str]) -> Selection:
        """Add the plan that follows from the pipeline's records. `results` are those among the matches."""
        items = selection.found.items
        is_whole = self._draft.changed_paths is None
        has_other_files = True
        if self._has_records and (is_whole or items):
            query = pipelines.ListRecords(pipeline, self._shared_recipe(selection.recipe))
            has_other_files = await self._read_records(
                query if is_whole else replace(query, items=tuple(items))
            )
        states = {
            item: state_of(
                self._records.get(item),
                digest,
                forgives_script=self._mode == "reuse",
                retries=self._draft.retries_failures,
            )
            for item, digest in zip(items, selection.digests, strict=True)
        }
        kept = {item: self._records[item].task for item, state in states.items() if state in KEPT}
        self._hidden = self._hidden_items(selection.found)
        states |= dict.fromkeys(self._hidden, ItemState.HIDDEN)
        former = [item for item, record in self._records.items() if record.task and item not in states]
        for item in former:
            states[item] = ItemState.REPLACED_INPUT if item in results else ItemState.NO_INPUT
        lists_unrecorded = is_whole and has_other_files and self._mode == "update"
        unrecorded = await self._unrecorded(pipeline) if lists_unrecorded else []
        return selection._replace(plan=plan_of(states, unrecorded), kept=kept)

    def _hidden_items(self, found: FoundInputs) -> set[str]:
        """Return the inputs of the last update whose absence from a filtered listing proves nothing."""
        if not (self._pattern and found.filtered.visible_names):
            return set()
        by_path = {input_of(item): item for item, record in self._records.items() if not record.is_unlisted}
        unseen = filter(found.filtered.may_hide, by_path)
        return {by_path[path] for path in paths_matching(self._pattern, unseen)}

    async def _read_records(self, query: pipelines.ListRecords) -> bool:
        """Return whether the folder has other files than the unchanged outputs in these records."""
        recorded_files = 0
        while True:
            page = await self._core.query(query, pipelines.ItemRecords)
            self._records.update((record.item, record) for record in page.items)
            recorded_files += page.recorded_files
            if not page.more:
                return page.files != recorded_files
            query = replace(query, after=page.items[-1].item)

    async def _unrecorded(self, pipeline: Pipeline) -> list[str]:
        names: list[str] = []
        cursor: str | None = ""
        while cursor is not None:
            page = await self._core.query(pipelines.ListUnrecorded(pipeline, cursor), pipelines.Unrecorded)
            names += page.items
            cursor = page.cursor
        return names

    async def claim(self, selection: Selection) -> None:
        """Raises Conflict if another run has overtaken this one."""
        if not (self._pipeline and self._batch and self._is_recorded):
            return
        claims = list(self._claims(selection))
        recipe = self._shared_recipe(selection.recipe)
        remaining = iter(claims)
        for _, part in split_array(None, [each.item for each in claims]) if claims else ():
            own = tuple(islice(remaining, len(part)))
            command = pipelines.ClaimItems(self._pipeline, self._batch.as_of, recipe, own)
            await self._core.command(command, pipelines.Claimed)

    def _claims(self, selection: Selection) -> Iterator[ItemClaim]:
        found = selection.found
        digests = dict(zip(found.items, selection.digests, strict=True))
        for item in selection.plan.due if selection.plan else digests:
            match = found.matches.get(item)
            version, content = (match.version, match.content) if match else (0, 0)
            yield ItemClaim(item, input=digests[item], version=version, content=content)
        for item, record in self._records.items():
            if item in selection.kept and (record.is_contested or record.is_unlisted):
                yield ItemClaim(item, "keep", task=record.task)
            elif not (item in digests or item in self._hidden or record.is_unlisted):
                yield ItemClaim(item, "unlist")
