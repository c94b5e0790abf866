"""Decides from a pipeline's records which items are out of date, and why."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from enum import StrEnum

import msgspec

from raftos.common.wording import first_names
from raftos.state.domains.tasks.pipeline_types import ItemRecord

MAX_NAMED = 20
"""The items or files that a message names."""


class ItemState(StrEnum):
    """Why an item runs, or does not."""

    NEW = "new"
    NO_RESULT = "no_result"
    UNKNOWN_RECIPE = "unknown_recipe"
    CHANGED_INPUT = "changed_input"
    CHANGED_SETTINGS = "changed_settings"
    CHANGED_CODE = "changed_code"
    LOST_OUTPUT = "lost_output"
    LEFTOVER_OUTPUT = "leftover_output"
    CURRENT = "current"
    EDITED = "edited"
    EARLIER_SCRIPT = "earlier_script"
    FAILED = "failed"
    REPLACED_INPUT = "replaced_input"
    NO_INPUT = "no_input"
    HIDDEN = "hidden"


_DUE = {
    ItemState.NEW: "new",
    ItemState.NO_RESULT: "without a result yet",
    ItemState.UNKNOWN_RECIPE: "of an unknown recipe",
    ItemState.CHANGED_INPUT: "with a changed input",
    ItemState.CHANGED_SETTINGS: "with changed arguments, variables, secrets or shared inputs",
    ItemState.CHANGED_CODE: "with changed code",
    ItemState.LOST_OUTPUT: "with a deleted or replaced output",
    ItemState.LEFTOVER_OUTPUT: "with outputs of an earlier recipe",
}
_SKIPPED = {
    ItemState.CURRENT: "up to date",
    ItemState.EDITED: "edited by hand",
    ItemState.EARLIER_SCRIPT: "kept from an earlier script",
    ItemState.FAILED: "failed earlier",
    ItemState.REPLACED_INPUT: "processed in place",
    ItemState.NO_INPUT: "no longer an input",
    ItemState.HIDDEN: "hidden by your grants",
}
KEPT = frozenset({ItemState.CURRENT, ItemState.EDITED, ItemState.EARLIER_SCRIPT})
"""The states of the items whose stored result stands for this run."""


class UpdatePlan(msgspec.Struct, frozen=True):
    """What a run with `update` or `reuse` does.

    `counts` has the number of items in each state, and `due` the items that run. `failed` are those that a
    watching trigger leaves out. `unrecorded` are the results in the folder that it has no record of.
    """

    counts: dict[ItemState, int]
    due: list[str]
    failed: list[str] = []
    unrecorded: list[str] = []

    def lines(self) -> list[str]:
        """Return the plan as sentences."""
        due = self._listed(_DUE)
        skipped = self._listed(_SKIPPED)
        lines = [f"Items to run: {due}." if due else "No item needs to run."]
        if skipped:
            lines.append(f"Other items: {skipped}.")
        if self.failed:
            lines.append(f"Failed earlier with this recipe: {first_names(self.failed, MAX_NAMED)}.")
        if self.unrecorded:
            lines.append(f"Results without a record, which stay: {first_names(self.unrecorded, MAX_NAMED)}.")
        return lines

    def _listed(self, phrases: Mapping[ItemState, str]) -> str:
        return "; ".join(f"{self.counts[each]:,} {phrases[each]}" for each in phrases if each in self.counts)


def state_of(record: ItemRecord | None, digest: str, *, forgives_script: bool, retries: bool) -> ItemState:
    """Compare a record with today's digest of its item's inputs. Without `retries`, a failure is final."""
    if record is None:
        return ItemState.NEW
    state = _state_of_result(record, digest, forgives_script=forgives_script)
    has_failed = state in _DUE and record.failed_input == digest
    return ItemState.FAILED if has_failed and not retries else state


def _state_of_result(record: ItemRecord, digest: str, *, forgives_script: bool) -> ItemState:
    has_other_script = record.change == "script"
    in_order = {
        ItemState.NO_RESULT: not record.task,
        ItemState.UNKNOWN_RECIPE: record.change == "unknown",
        ItemState.CHANGED_INPUT: record.input != digest,
        ItemState.CHANGED_SETTINGS: record.change == "settings",
        ItemState.CHANGED_CODE: record.change == "libraries" or (has_other_script and not forgives_script),
        ItemState.LOST_OUTPUT: record.outputs == "lost",
        ItemState.LEFTOVER_OUTPUT: record.outputs == "leftover",
        ItemState.EARLIER_SCRIPT: has_other_script,
        ItemState.EDITED: record.outputs == "edited",
    }
    return next((state for state, holds in in_order.items() if holds), ItemState.CURRENT)


def plan_of(states: Mapping[str, ItemState], unrecorded: list[str]) -> UpdatePlan:
    return UpdatePlan(
        counts=dict(Counter(states.values())),
        due=[item for item, state in states.items() if state in _DUE],
        failed=[item for item, state in states.items() if state is ItemState.FAILED],
        unrecorded=unrecorded,
    )
