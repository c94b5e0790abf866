"""How a member's report moves a rotation from the secret A to B. These functions are pure.

| what the members have reported                            | result                             |
|-----------------------------------------------------------|------------------------------------|
| one has A and B                                           | B is incoming                      |
| one has B first                                           | B is used, and linked from A       |
| all have B first, and one has dropped A                   | A is retired, and B is current     |
| B was used, but all have A first, and one has dropped B   | B is retired, and linked to A      |
| B was never used, and none has it any more                | B is forgotten, and may come again |
| the leader has neither                                    | its first secret replaces A        |
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from raftos.state.domains.authority.types import ReportSecrets, RotationRecord


def after_report(record: RotationRecord, report: ReportSecrets, members: Collection[str]) -> RotationRecord:
    """Return the record after a report. `members` are the ids of all registered members."""
    if not record.knows(report.secret_ids):
        if not _can_start_over(record, report.secret_ids):
            return record
        record = _start_over(record, report.secret_ids)
    reports = {member: ids for member, ids in record.reports.items() if member in members}
    # An entry with only the current secret thus shows that its member has dropped another.
    if report.member in reports or report.secret_ids != (record.current,):
        reports[report.member] = report.secret_ids
    record = replace(record, reports=reports)
    if not record.incoming:
        record = _begin(_without_confirmed(record), report)
    if record.incoming:
        record = _advance(_with_both_links(record, report), members)
    return record


def stage_of(record: RotationRecord, members: Collection[str]) -> str:
    """Return the latest round that a member has done, with `_done` if all have."""
    if not record.incoming:
        return "round3" if record.is_rotating else "none"
    files = [record.reports.get(member, (record.current,)) for member in members]
    switched = [secret_ids[0] == record.incoming for secret_ids in files]
    if any(switched):
        return "round2_done" if all(switched) else "round2"
    return "round1_done" if all(record.incoming in secret_ids for secret_ids in files) else "round1"


def after_restore(record: RotationRecord) -> RotationRecord:
    """Drop the link back to the old CA, which a copy that is given only the old secret would publish."""
    return replace(record, pending=tuple(link for link in record.pending if link.old_id == record.current))


def _with_both_links(record: RotationRecord, report: ReportSecrets) -> RotationRecord:
    """Take the link that a restore has dropped from a member that has both secrets."""
    has_both = set(report.secret_ids) == {record.current, record.incoming}
    if has_both and len(record.pending) < len(report.links):
        return replace(record, pending=report.links)
    return record


def _can_start_over(record: RotationRecord, secret_ids: tuple[str, ...]) -> bool:
    """Whether reported secrets that the record does not know may replace the current one."""
    if any(secret_id in record.retired for secret_id in secret_ids):
        return False
    # A rotation from before the upgrade may be in any round, and has clients of both CAs.
    return record.has_started or len(secret_ids) == 1


def _start_over(record: RotationRecord, secret_ids: tuple[str, ...]) -> RotationRecord:
    """Take an unknown secret as the current one. Nothing is retired, so a wrong file can be corrected."""
    former = record.replaced or record.current
    history = RotationRecord(retired=record.retired, links=record.links)
    if former in secret_ids:
        return replace(history, current=former)
    # Two secrets count as round 1, where neither CA signs the other. That is safe whichever is the old one.
    return replace(history, current=secret_ids[0], replaced=former)


def _begin(record: RotationRecord, report: ReportSecrets) -> RotationRecord:
    """Start a rotation if the report has a secret that is neither current nor retired."""
    for secret_id in report.secret_ids:
        if secret_id != record.current and secret_id not in record.retired:
            return replace(record, incoming=secret_id, pending=report.links)
    return record


def _advance(record: RotationRecord, members: Collection[str]) -> RotationRecord:
    """Update the rotation from the members' reports, and finish, undo or abandon it when they allow."""
    old = record.current
    new = record.incoming
    reported = record.reports.values()
    first_ids = {ids[0] for ids in reported}
    if any(member not in record.reports for member in members):
        first_ids.add(old)
    if new in first_ids:
        record = replace(record, is_incoming_used=True)

    if first_ids == {new} and any(old not in ids for ids in reported):
        return _retire(record, old, successor=new)
    is_abandoned = not any(new in ids for ids in reported)
    if not record.is_incoming_used:
        return _end(record) if is_abandoned else record
    if is_abandoned or (first_ids == {old} and any(new not in ids for ids in reported)):
        return _retire(record, new, successor=old)
    return record


def _retire(record: RotationRecord, secret_id: str, successor: str) -> RotationRecord:
    """End the rotation: retire one secret, publish its link, and make its successor current."""
    links = (*record.links, *(link for link in record.pending if link.old_id == secret_id))
    replaced = "" if record.replaced in {secret_id, successor} else record.replaced
    retired = (*record.retired, secret_id)
    return _end(replace(record, current=successor, retired=retired, links=links, replaced=replaced))


def _end(record: RotationRecord) -> RotationRecord:
    """Clear the fields of the rotation in progress."""
    return _without_confirmed(replace(record, incoming="", is_incoming_used=False, pending=()))


def _without_confirmed(record: RotationRecord) -> RotationRecord:
    """Drop the reports of the members that have only the current secret."""
    reports = {member: ids for member, ids in record.reports.items() if ids != (record.current,)}
    return replace(record, reports=reports)
