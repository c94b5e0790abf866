"""Stores a task's outputs so that its folder ends as if the runs had finished in the order of `as_of`.

| the folder has, under an output's name      | the task                                                  |
|---------------------------------------------|-----------------------------------------------------------|
| a later run's result                        | succeeds, leaves that file, and says so                   |
| a result of another task of its own job     | fails                                                     |
| another pipeline's result of another recipe | fails if either run is an update, or else replaces it     |
| the result of another current item          | fails if its run skips items, or else replaces it         |
| any other file                              | replaces it                                               |

A run that skips items also deletes the outputs that earlier runs have stored for this one, unless they were
changed since.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping
from typing import NamedTuple

from raftos.state.command import Rejected
from raftos.state.domain import Context
from raftos.state.domains.files import origins, tree_copy
from raftos.state.domains.files.apply import apply_remove, decode_headers
from raftos.state.domains.files.origin_types import RunKind, input_of
from raftos.state.domains.files.origins import Made, OriginReader, StoredOrigin, StoredRun
from raftos.state.domains.files.tree import ROOT, find
from raftos.state.domains.files.tree_copy import PlannedEntry
from raftos.state.domains.files.types import Remove
from raftos.state.domains.tasks import pipeline_rows as rows
from raftos.state.domains.tasks.causes import Cause
from raftos.state.domains.tasks.job_types import Batch
from raftos.state.domains.tasks.lifecycle import StoredSubmission
from raftos.state.domains.tasks.naming import identity_of
from raftos.state.domains.tasks.output_types import Writer, writer_in
from raftos.state.domains.tasks.pipeline_rows import Claim, Newest, Output, Record
from raftos.state.domains.tasks.spec import (
    COMMIT_VARIABLE,
    MAX_OUTPUT_ENTRIES,
    NUMBER_BITS,
    REUSED_JOBS_VARIABLE,
    defined_command,
    job_of,
    name_of,
)
from raftos.state.limits import shown

MAX_LEFTOVERS = 1_000
"""Of one item. A script that writes dated names would otherwise grow its record with every run."""
_MAX_COMMIT_CHARACTERS = 80
"""A SHA-256 in hex with `-dirty`. The variable can have any value."""
_ROWS_PER_ITEM = 100
"""An item's lookups take as long as changing this many rows, and one report can end a thousand items."""


class Attempt(NamedTuple):
    """A task's latest attempt, whose outputs are in its own folder."""

    task: int
    item: str | None


class Note(NamedTuple):
    """What a successful task reports about its outputs."""

    cause: Cause
    text: str


class _Replaced(NamedTuple):
    """The file that an output would replace."""

    newest: Newest
    made: Made | None
    writer: Writer | None
    """Set for any result, also for one without an origin."""


class ItemStore:
    """Stores the outputs of one task, or of the group that begins with the task `first`."""

    def __init__(
        self, db: sqlite3.Connection, kept: StoredSubmission, first: Attempt, context: Context
    ) -> None:
        assert kept.spec.output_to is not None
        context.count_rows(_ROWS_PER_ITEM)
        self._db = db
        self._context = context
        self._kept = kept
        self._folder = kept.spec.output_to
        self._task = first.task
        self._submission = first.task >> NUMBER_BITS
        self._run = _run_of(kept, self._submission)
        self._origins = OriginReader(db)
        job = job_of(kept.spec)
        batch = job.batch if job else None
        self._skips = batch is not None and batch.mode != "all"
        has_record = batch is not None and (kept.together or 1) == 1 and self._run.owner_number is not None
        self._item = first.item if has_record else None
        """None unless the pipeline has a record of it."""
        self._pipeline = rows.find_pipeline(db, self._folder, self._run.owner_number, self._run.name)
        self._records: dict[str, Record | None] = {}
        self._record = self._record_of(self._item) or Record(is_file=self._run.has_files)
        self._claim: Claim | None = self._record.claim_of(self._run.as_of) if job and job.recipe else None
        """None if the recipe is unknown: the claim was withdrawn, or the job is a copy, which may differ."""

    def note_failure(self) -> None:
        """Record that the item has failed with this run's recipe."""
        if self._claim and self._pipeline and self._item is not None:
            self._claim.has_failed = True
            rows.save_record(self._db, self._pipeline.id, self._item, self._record, self._context)

    def store(self, sources: Mapping[str, Attempt]) -> Rejected | Note | None:
        """Store all outputs in these folders, except those that are superseded, or store none."""
        if self._is_superseded():
            winner = name_of(self._record.task)
            return Note(Cause.SUPERSEDED, f"superseded by a later run, so the result of task {winner} stays")
        former = self._former_paths()
        entries = tree_copy.plan_copy(
            self._db, list(sources), self._folder, MAX_OUTPUT_ENTRIES, self._context, vacated=sorted(former)
        )
        if isinstance(entries, Rejected):
            return entries
        files = [entry for entry in entries if entry.content]
        replaced = {entry.to: found for entry in files if (found := self._replaced_by(entry))}
        if rejected := self._check_clashes(files, sources, replaced):
            return rejected
        staying = {entry.to for entry in files if self._is_newer(entry.to, replaced.get(entry.to))}
        deleted = sorted(former - {entry.to for entry in files})
        for path in deleted:
            apply_remove(self._db, Remove(path, author=self._kept.owner, only_file=True), self._context)
            self._context.revision += 1
        self._write([entry for entry in entries if entry.to not in staying], sources)
        self._update_record(files)
        if staying:
            return Note(Cause.SUPERSEDED, f"superseded, so {_listed(sorted(staying))} kept newer contents")
        return Note(Cause.REPLACED, f"it has deleted the former {_listed(deleted)}") if deleted else None

    # Deciding

    def _record_of(self, item: str | None) -> Record | None:
        if self._pipeline is None or item is None:
            return None
        if item not in self._records:
            self._records[item] = rows.load_record(self._db, self._pipeline.id, item)
        return self._records[item]

    def _is_superseded(self) -> bool:
        """Whether a later run has replaced the item's outputs as a set, or has found them up to date."""
        record = self._record
        if self._run.as_of < record.replaced_as_of:
            return True
        if self._claim or self._pipeline is None or record.recipe is None or record.unlisted_ms:
            return False
        return self._run.as_of < self._pipeline.stored.skipped_as_of

    def _former_paths(self) -> set[str]:
        """Return the item's outputs that this run replaces as a set."""
        if not (self._skips and self._pipeline):
            return set()
        earlier = {name: each for name, each in self._record.outputs.items() if each.as_of < self._run.as_of}
        self._context.expect_rows(len(earlier) * tree_copy.ROWS_PER_ENTRY)
        return set(map(self._path_of, rows.unchanged(self._db, self._pipeline.folder, earlier)))

    def _path_of(self, name: str) -> str:
        return f"{self._folder.rstrip('/')}/{name}"

    def _name_of(self, path: str) -> str:
        return path.removeprefix(self._path_of(""))

    def _replaced_by(self, entry: PlannedEntry) -> _Replaced | None:
        newest = rows.newest(self._db, ROOT, entry.to[1:])
        if newest is None:
            return None
        made = self._origins.find(newest.file, newest.content)
        if made is None:
            return _Replaced(newest, None, writer_in(decode_headers(newest.headers)))
        return _Replaced(newest, made, Writer.of(made.origin.task, made.origin.item))

    def _is_newer(self, path: str, replaced: _Replaced | None) -> bool:
        """Whether a later run has stored this name, or it is the item's input and was replaced meanwhile."""
        recorded = self._record.outputs.get(self._name_of(path))
        if recorded and recorded.as_of > self._run.as_of:
            return True
        if replaced is None:
            return False
        if self._is_other_input(path, replaced):
            return True
        if replaced.writer is None:
            return False
        submission = replaced.writer.task >> NUMBER_BITS
        if submission >= self._context.revision:  # The header is from another cluster.
            return False
        as_of = replaced.made.run.as_of if replaced.made else submission
        return (as_of, submission) > (self._run.as_of, self._submission)

    def _is_other_input(self, path: str, replaced: _Replaced) -> bool:
        """Whether it is at the item's own path, and neither what this run has read nor a result of that."""
        if not (self._run.has_files and self._item and path == input_of(self._item)):
            return False
        if replaced.made and replaced.made.origin.item == self._item:
            return False
        claim = self._record.claim_of(self._run.as_of)  # A copy of a job reads the same inputs.
        return claim is None or claim.input_content != replaced.newest.content

    def _check_clashes(
        self, files: list[PlannedEntry], sources: Mapping[str, Attempt], replaced: Mapping[str, _Replaced]
    ) -> Rejected | None:
        """Reject outputs that would replace a result which must stay."""
        reused_jobs = set(self._kept.spec.env.get(REUSED_JOBS_VARIABLE, "").split(","))
        planned: dict[str, Writer] = {}
        for entry in files:
            writer = Writer.of(*sources[entry.source])
            earlier = planned.get(entry.to)
            made = None
            if earlier is None and entry.to in replaced:
                _, made, earlier = replaced[entry.to]
            if made and self._is_rival(made):
                return Rejected(
                    "conflict",
                    f"{shown(entry.to)} is a result of the {made.run.kind} {shown(made.run.name)} of "
                    f"{shown(made.run.owner)}; use another folder or other names, or delete that file",
                )
            # The reason names the other item, which only its owner may see.
            is_own = (
                made is None
                or made.run.owner_number == self._run.owner_number
                or self._is_same_pipeline(made.run)
            )
            is_sibling = self._is_sibling(entry.to, made)
            if earlier and is_own and (earlier.clashes_with(writer, reused_jobs) or is_sibling):
                return Rejected("conflict", earlier.clash_text(writer, entry.to))
            planned[entry.to] = writer
        return None

    def _is_same_pipeline(self, run: StoredRun) -> bool:
        return rows.is_run_of(run, self._run.owner_number, self._run.name, self._pipeline)

    def _is_rival(self, made: Made) -> bool:
        """Whether it is another pipeline's result, and the two would keep replacing each other's."""
        if self._is_same_pipeline(made.run) or not (self._run.updates or made.run.updates):
            return False
        return self._claim is None or not made.origin.is_of(self._item, self._claim.recipe.digest)

    def _is_sibling(self, path: str, made: Made | None) -> bool:
        """Whether it is the result of another item that this run has skipped, and that is still an input."""
        if not (made and self._skips and self._is_same_pipeline(made.run)):
            return False
        item = made.origin.item
        record = self._record_of(item) if item != self._item else None
        if record is None or item is None or record.unlisted_ms or made.run.as_of > self._run.as_of:
            return False
        if self._name_of(path) not in record.outputs:  # That item's result is elsewhere, as after a move.
            return False
        if record.claim_of(self._run.as_of):  # It runs again, and may choose other names.
            return False
        return not record.is_file or rows.has_input(self._db, item)

    # Writing

    def _write(self, entries: list[PlannedEntry], sources: Mapping[str, Attempt]) -> None:
        context = self._context
        tree_copy.copy(self._db, entries, {source: {} for source in sources}, self._kept.owner, context)
        for entry in entries:
            if entry.content is None:
                continue
            task, item = sources[entry.source]
            origin = StoredOrigin(
                task=task,
                task_name=name_of(task),
                time_ms=context.wall_of(context.time_ms),
                item=item,
                input_version=self._claim.input_version if self._claim else 0,
                recipe=self._claim.recipe.digest if self._claim else b"",
            )
            file = find(self._db, entry.to).file
            assert file is not None
            origins.add(
                self._db, file, entry.content.number, self._submission, Made(self._run, origin), context
            )

    def _update_record(self, files: list[PlannedEntry]) -> None:
        """Put the task's outputs into its item's record."""
        db = self._db
        run = self._run
        folder = find(db, self._folder).folder
        if self._item is None or folder is None or run.owner_number is None:
            return
        # The folder is new if it was deleted during the run, or vanished with the former outputs.
        pipeline = rows.find_pipeline(db, self._folder, run.owner_number, run.name)
        pipeline = pipeline or rows.create_pipeline(
            db, folder.number, run.owner_number, run.name, self._context
        )
        record = self._record
        recipe = self._claim.recipe if self._claim else None
        own = {
            self._name_of(each.to): Output(each.content.number, run.as_of) for each in files if each.content
        }
        is_latest = (run.as_of, self._submission) >= (record.as_of, record.task >> NUMBER_BITS)
        # Other outputs of the same recipe are a history, as under dated names, and no leftovers.
        is_repeat = recipe is not None and recipe == record.recipe
        current = {name: each for name, each in record.outputs.items() if each.as_of == record.as_of}
        leftovers = {name: each for name, each in record.outputs.items() if name not in current}
        if not is_repeat:
            leftovers |= current if is_latest else own
        if is_latest:
            current = own
            record.task = self._task
            record.as_of = run.as_of
            record.recipe = recipe
        leftovers = {name: each for name, each in leftovers.items() if name not in current}
        kept = list(rows.unchanged(db, folder.number, leftovers).items())[-MAX_LEFTOVERS:]
        # A copy has the place of its original, whose other outputs must still count as earlier.
        record.outputs = {
            name: Output(each.content, min(each.as_of, record.as_of - 1)) for name, each in kept
        }
        record.outputs |= current
        if self._skips:
            record.replaced_as_of = run.as_of
        record.claims = [
            each for each in record.claims if each is not self._claim and each.as_of >= record.replaced_as_of
        ]
        rows.save_record(db, pipeline.id, self._item, record, self._context)


def _run_of(kept: StoredSubmission, submission: int) -> StoredRun:
    """Describe a submission. Without a batch, it has listed its inputs when it was submitted."""
    spec = kept.spec
    job = job_of(spec)
    trigger = spec.env.get("RAFTOS_TRIGGER_NAME")
    identity = identity_of(kept, None)
    batch = job.batch if job and job.batch else Batch(identity.name, submission)
    kind: RunKind = "flow" if identity.kind == "step" else "job"
    return StoredRun(
        kind="trigger" if trigger else kind,
        name=batch.name,
        owner=kept.owner,
        owner_number=kept.origin.number if kept.origin else None,
        as_of=min(batch.as_of, submission),
        updates=batch.mode == "update",
        has_files=bool(job and job.each_file),
        script_sha256=job.script_sha256 if job else "",
        commit=spec.env.get(COMMIT_VARIABLE, "")[:_MAX_COMMIT_CHARACTERS],
        command=defined_command(job, spec.argv),
    )


def _listed(paths: list[str]) -> str:
    """Name the first of some outputs, and count the others."""
    return f"output {shown(paths[0])}" + (f" and {len(paths) - 1} more" if len(paths) > 1 else "")
