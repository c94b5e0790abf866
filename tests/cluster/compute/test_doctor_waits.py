"""`doctor` reports the tasks and runs that are blocked, and not those in a queue."""

import json

from tests.waiting import wait_until


def test_only_blocked_work_is_a_problem(node):
    def raftos(line):
        done = node.cli(*line.split())
        assert done.exit_code == 0, done.stderr

    with node.client() as client:
        [machine] = client.machines.list()
        client.tasks.submit(["sleep", "99"], needs={"cpu": machine.capacity["cpu"]})
        for name, cores in {"queued": 1, "huge": 9999}.items():
            raftos(f"task submit --name {name} --cpu {cores} -- true")
            raftos(f"trigger add {name} --cron @yearly --cpu {cores} -- true")
            raftos(f"trigger fire {name}")
        wait_until(
            "all are explained",
            lambda: sum(bool(row.waits_for) for row in client.tasks.submissions()) == 4,
            60,
        )
        assert [each.name for each in client.triggers.list() if each.last.blocked] == ["huge"]
    findings = json.loads(node.cli("doctor", "-o", "json").stdout)["items"]
    problems = {each["subject"] for each in findings if each["level"] == "problem"}
    assert {"task huge", "trigger huge"} <= problems
    assert not {"task queued", "trigger queued"} & problems
