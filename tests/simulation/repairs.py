"""The PySyncObj findings: bugs in version 0.3.17, each with the tests that show it is fixed here.

A fix that the simulation can disable is named after its switch in `Rules` or `Care`. With it disabled, a
directed schedule or a few seeds must find a violation. The other bugs are impossible by design, and only
tests cover them.

`python -m tests.simulation --without list` prints the table, and `--without NUMBER` disables one fix.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields
from typing import NamedTuple

from raftos.consensus.raft.guard import Rules
from tests.simulation.care import Care
from tests.simulation.schedules import SCHEDULES


class Repair(NamedTuple):
    """One PySyncObj finding: the library's bug, and the tests of its fix."""

    number: int
    wrong: str
    name: str | None
    """The switch in `Rules` or `Care` that disables the fix; None if it cannot be disabled."""
    tests: tuple[str, ...]
    """Test ids as `file::name`, relative to `tests/`."""


_UNIT = "unit/consensus/"

REPAIRS = (
    Repair(
        1,
        "an acknowledgement moves the send position back: what is under way is sent again",
        "keep_next_index",
        (_UNIT + "test_engine.py::test_healthy_cluster_under_load_sends_no_entry_twice",),
    ),
    Repair(
        2,
        "a follower drops entries that match, which it has promised to keep",
        "trim_held",
        (
            _UNIT + "test_guard.py::"
            "test_admitted_append_keeps_matching_entries_and_acknowledges_only_those_sent",
        ),
    ),
    Repair(
        3,
        "an acknowledgement of an earlier term counts in this one",
        "match_term",
        (
            _UNIT + "test_guard.py::test_acknowledgement_counts_only_in_the_current_term_and_within_the_log",
            _UNIT + "test_replica.py::"
            "test_messages_from_old_links_and_responses_from_non_members_are_dropped",
        ),
    ),
    Repair(
        4,
        "nothing is synced before it is acknowledged or voted for",
        "durable_first",
        (
            _UNIT + "test_replica.py::test_follower_acknowledges_only_durable_entries",
            _UNIT + "test_elections.py::test_a_vote_is_sent_only_when_it_is_durable",
        ),
    ),
    Repair(
        5,
        "the journal is rewritten in place, in mapped memory: a full disk ends the process",
        None,
        (
            _UNIT + "test_journal_trim.py::TestRemovals::test_power_cut_leaves_consecutive_segments",
            _UNIT + "test_journal.py::TestFailingDisks::test_write_is_retried_on_a_real_full_file_system",
        ),
    ),
    Repair(
        6,
        "a member that was away deposes a healthy leader, term after term",
        "pre_vote",
        (_UNIT + "test_elections.py::test_partitioned_member_does_not_raise_its_term_or_depose_the_leader",),
    ),
    Repair(
        7,
        "a leader that is cut off answers reads from the past for 30 s",
        "read_match_term",
        (
            _UNIT + "test_elections.py::test_leader_without_quorum_steps_down_in_the_same_term",
            _UNIT + "test_barriers.py::test_deposed_leader_is_not_confirmed_by_another_term",
        ),
    ),
    Repair(
        8,
        "what raises while it is applied is tried again for ever",
        None,
        ("unit/state/test_faults.py::test_bug_fails_only_its_own_command",),
    ),
    Repair(
        9,
        "methods are numbered by their sorted names: one more gives the log another meaning",
        None,
        (_UNIT + "test_engine.py::test_there_is_one_replicated_method_and_it_does_nothing",),
    ),
    Repair(
        10,
        "a snapshot that could not be loaded counts as loaded",
        "loads_snapshots",
        ("unit/state/test_replacing.py::test_unfit_state_is_rejected_and_nothing_changes",),
    ),
    Repair(
        11,
        "bytes that come from the network are unpickled",
        None,
        (
            _UNIT + "test_engine.py::test_replacement_codec_does_not_unpickle",
            _UNIT + "test_messages.py::test_a_real_pickle_is_refused",
            "architecture/test_architecture.py::test_nothing_imports_pickle",
        ),
    ),
    Repair(
        12,
        "the members in a snapshot silently take the place of those that were configured",
        None,
        (
            _UNIT + "test_follower.py::test_installed_snapshot_and_its_configuration_survive_a_restart",
            _UNIT + "test_startup.py::test_quorum_recovery_keeps_the_log_and_removes_the_other_members",
            _UNIT + "test_driver.py::test_configuration_from_a_snapshot_is_logged_and_in_status",
        ),
    ),
    Repair(
        13,
        "a member is its host and port, and another one when these change",
        None,
        (
            _UNIT + "test_transport_moves.py::test_member_that_restarted_at_a_new_address_is_reconnected",
            "cluster/consensus/test_membership.py::test_cluster_restarts_on_different_ports",
        ),
    ),
    Repair(
        14,
        "a command that a follower forwards can vanish, answered neither way",
        None,
        (
            _UNIT + "test_proposals.py::test_forwarded_write_is_retried_after_leader_change",
            _UNIT + "test_proposals.py::test_timeout_is_outcome_unknown_if_sent_and_no_quorum_otherwise",
        ),
    ),
    Repair(
        15,
        "each piece of a snapshot moves the commit index to the end of the follower's log",
        "whole_snapshots",
        (_UNIT + "test_follower.py::test_a_snapshot_is_durable_before_it_is_acknowledged",),
    ),
    Repair(
        16,
        "a start wipes the journal unless its first entries are exactly the snapshot's",
        "trusts_journal",
        (_UNIT + "test_startup.py::test_snapshot_that_matches_the_log_changes_nothing",),
    ),
    Repair(
        17,
        "installing a snapshot throws away the entries after it",
        "keeps_tail",
        (_UNIT + "test_journal_trim.py::TestInstall::test_a_log_that_has_the_entry_is_kept",),
    ),
    Repair(
        18,
        "while a snapshot is made the leader spins and sends empty messages",
        None,
        (
            _UNIT + "test_follower.py::test_snapshot_offer_is_repeated_without_an_election",
            _UNIT + "test_follower.py::test_no_entries_are_sent_to_a_follower_that_needs_a_snapshot",
        ),
    ),
    Repair(
        19,
        "an entry a little smaller than a batch is cut wrongly, and never arrives",
        None,
        (_UNIT + "test_engine.py::test_entries_of_maximum_size_are_committed_and_overwritten",),
    ),
    Repair(
        20,
        "a message of somebody who is no member any more fails in every turn",
        "members_only",
        (_UNIT + "test_membership.py::test_acknowledgements_of_a_removed_member_do_not_count",),
    ),
    Repair(
        21,
        "a second change of the members is appended before the first is agreed on",
        "one_change_at_a_time",
        (_UNIT + "test_membership.py::test_one_change_at_a_time",),
    ),
    Repair(
        22,
        "after a start the first members vote, until the log has been applied",
        "derives_members",
        (_UNIT + "test_membership.py::test_current_configuration_survives_a_restart",),
    ),
    Repair(
        23,
        "a snapshot carries members that are not agreed on, and a replay applies old changes again",
        "snapshots_as_agreed",
        (_UNIT + "test_journal_trim.py::TestMarks::test_the_newest_mark_is_known_at_any_index",),
    ),
    Repair(
        24,
        "a learner counts in the majority",
        "learners_apart",
        (_UNIT + "test_membership.py::test_learner_does_not_count_towards_the_quorum",),
    ),
    Repair(
        25,
        "a snapshot has its name before it is on the disk, and the log is trimmed after it",
        "syncs_snapshots",
        (_UNIT + "test_snapshot_store.py::test_a_power_cut_leaves_all_or_nothing",),
    ),
    Repair(
        26,
        "leadership is not handed over while a single write is under way",
        None,
        (_UNIT + "test_replica.py::test_transfer_makes_the_target_leader_and_loses_no_write",),
    ),
    Repair(
        27,
        "a leader counts itself before its own disk has the entry",
        "tells_synced",
        (
            _UNIT + "test_replica.py::test_leader_counts_itself_only_for_durable_entries",
            _UNIT + "test_membership.py::test_sole_voter_announces_only_durable_commits",
        ),
    ),
    Repair(
        28,
        "sets of nodes iterate in the order of string hashes: a seed is not one run",
        None,
        (_UNIT + "test_simulation.py::test_seed_produces_the_same_trace_in_any_process",),
    ),
)

RULES = tuple(rule.name for rule in fields(Rules))
CARES = tuple(care.name for care in fields(Care))


def numbered(text: str) -> Repair | None:
    """The finding whose number is `text`, if any."""
    return next((repair for repair in REPAIRS if text == str(repair.number)), None)


def nothing_to_leave_out(repair: Repair) -> str:
    """The output of `--without NUMBER` for a fix that cannot be disabled."""
    return "\n".join(
        (
            f"finding {repair.number}: {repair.wrong}",
            "There is no rule or care to leave out: the design has no place for this fault. Held by",
            *(f"  tests/{test}" for test in repair.tests),
        )
    )


def listing() -> Iterator[str]:
    """Yield the lines of `--without list`: each finding, then the other safeguards, with their tests."""
    yield "The findings about PySyncObj, the rule or care that can be left out, and where it is shown:"
    yield ""
    for repair in REPAIRS:
        yield f"{repair.number:>2}  {repair.wrong}"
        if repair.name is not None:
            yield f"      {'rule' if repair.name in RULES else 'care'} {repair.name}: {_shown(repair.name)}"
        yield from (f"      tests/{test}" for test in repair.tests)
    named = {repair.name for repair in REPAIRS}
    for kind, names in (("rules", RULES), ("cares", CARES)):
        yield ""
        yield f"Other {kind}, which answer no finding but can be left out as well:"
        yield ""
        yield from (f"    {name:<20} {_shown(name)}" for name in names if name not in named)


def _shown(name: str) -> str:
    schedules = [title for title, schedule in SCHEDULES.items() if schedule.about == name]
    return ", ".join(f'schedule "{title}"' for title in schedules) or "seeds"
