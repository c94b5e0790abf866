"""Tests of the warnings and the `--check` exit code of `raftos status`."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from raftos.rpc.cluster import Node, Status
from raftos_cli.doctor.cluster import _members
from raftos_cli.doctor.command import summary
from raftos_cli.status import node_order, remarks, skew, status_lines, verdict

NODE = {"name": "n1", "version": "0.2", "level": 22}


def status(
    *nodes: dict[str, Any], level: int = 22, alarms: tuple[dict[str, Any], ...] = ()
) -> dict[str, Any]:
    """Return a `/v1/status` response with only the fields that these tests need."""
    found = [{**NODE, "name": f"n{number}", **node} for number, node in enumerate(nodes, 1)]
    return {"term": 1, "leader": "n1", "nodes": found, "alarms": list(alarms), "level": level}


OLD = {"version": "0.1", "level": 21}
DIFFERENT = "The nodes run different versions: 0.1 on n2; 0.2 on n1."


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (status({}, {}), []),
        (status({}, {}, level=21), ["Level 22 is not enabled yet; `raftos level show` says why."]),
        (status(OLD, OLD, level=21), []),
        (status({}, {"version": None, "level": None}), []),
        (status({}, {"version": None, "level": None}, level=0), []),
        (
            status({}, OLD, level=21),
            [DIFFERENT, "The cluster stays at level 21 of 22 until n2 is upgraded."],
        ),
        (status({}, {"version": "0.1"}), [DIFFERENT]),
        (
            status(
                {"version": None}, {"version": None, "level": None}, {"version": None, "level": 21}, level=21
            ),
            ["The cluster stays at level 21 of 22 until n2, n3 are upgraded."],
        ),
    ],
)
def test_version_and_level_skew_names_the_members(value: dict[str, Any], expected: list[str]) -> None:
    assert skew(value) == expected


def test_status_without_a_level_reports_no_skew() -> None:
    """Members from before feature levels omit the field."""
    value = status({}, {})
    del value["level"]
    assert skew(value) == []


def test_alarm_messages_start_with_the_alarm_and_node() -> None:
    value = status(
        {},
        alarms=(
            {"alarm": "NOSPACE", "message": "delete something"},
            {"alarm": "DOWN", "message": "start it", "node": "n3"},
            {"alarm": "NO_SPARE", "message": "start others", "node": None},
        ),
    )
    assert remarks(value) == ["NOSPACE: delete something", "DOWN: n3: start it", "NO_SPARE: start others"]


ALARM = {"alarm": "DOWN", "message": "start it", "node": "n2"}
ALIVE = {"state": "alive"}


@pytest.mark.parametrize(
    ("value", "code"),
    [
        (status(ALIVE, ALIVE), 0),
        (status(ALIVE, {"state": "joining"}), 0),
        (status(ALIVE, ALIVE, alarms=(ALARM,)), 1),
        (status(ALIVE, {"state": "down"}), 1),
        (status(ALIVE, ALIVE, alarms=({**ALARM, "alarm": "NO_QUORUM"}, ALARM)), 5),
        (status(ALIVE, ALIVE) | {"leader": None}, 5),
    ],
)
def test_check_exit_code_reflects_cluster_health(value: dict[str, Any], code: int) -> None:
    assert verdict(value) == code


def fleet(voters: int) -> Status:
    members = [Node(f"m{n}", f"x{n}", "follower", "alive", "", version="0.6") for n in range(voters)]
    agents = [Node(f"a{n}", f"a{n}", "agent", "alive", "", version="0.5") for n in range(100)]
    nodes = sorted(members + agents, key=lambda node: node.name)
    return Status(cluster="c", leader="x0", term=1, commit_index=1, nodes=nodes, alarms=[])


def test_many_nodes_are_in_numeric_order_and_summarised() -> None:
    value = msgspec.to_builtins(fleet(12))
    names = [line.split()[0] for line in status_lines(value)[:-1] if "alive" in line]
    assert names == [f"x{n}" for n in range(12)]
    ordered = [node["name"] for node in sorted(value["nodes"], key=node_order)]
    assert ordered == [*names, *(f"a{n}" for n in range(100))]
    assert "0.5 on a0, a1, a2, a3, a4, a5, a6 and 93 more;" in skew(value)[0]


@pytest.mark.parametrize("voters", [3, 7, 8, 15])
def test_doctor_advises_agents_beyond_seven_voters_in_a_note(voters: int) -> None:
    findings = list(map(repr, _members(fleet(voters), 0)))
    assert any("as agents" in each for each in findings) == (voters > 7)
    assert not any("problem" in each for each in findings)


def test_doctor_summarises_many_nodes_that_are_down() -> None:
    cluster = fleet(3)
    cluster.nodes[:100] = [msgspec.structs.replace(node, state="down") for node in cluster.nodes[:100]]
    text = summary(list(_members(cluster, 0)))
    assert text.count("raftos node remove") == 1
    assert "node a7 and 92 more: the same" in text


@pytest.mark.parametrize(("count", "down", "rows"), [(10, 0, 10), (100, 0, 0), (100, 2, 2), (100, 100, 10)])
def test_many_agents_are_summarized(count: int, down: int, rows: int) -> None:
    node = {"endpoint": "", "applied_index": None, "state": "alive", "role": "leader"}
    agents = [{**node, "role": "agent", "state": "down" if at < down else "alive"} for at in range(count)]
    lines = status_lines({**status(*agents, node), "cluster": "c", "commit_index": 1})
    assert [line.split()[1] for line in lines if line.startswith("n")] == ["leader", *["agent"] * rows]
    assert lines[-1].startswith("100 agents: ") == (count == 100)
    assert not down or f"{down} down" in lines[-1]


def test_versions_are_listed_in_numeric_order():
    [message] = skew(status({"version": "0.10.0"}, {"version": "0.9.0"}))
    assert message.endswith("0.9.0 on n2; 0.10.0 on n1.")
