"""`--keep-logs`: the output of tasks on real agents that are then killed or removed."""

import json
import random
from contextlib import ExitStack

import pytest

from raftos.errors import Denied, NotFound
from tests.cluster.compute.agent_nodes import Spot, cluster, kill
from tests.cluster.harness.agents import client_of_token, needs_root, new_token
from tests.waiting import wait_until

__all__ = ["cluster"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240), needs_root]


@pytest.fixture
def spot(cluster, tmp_path):
    with ExitStack() as stack:
        yield Spot(cluster, tmp_path, stack)


def output(client, task, **options):
    return b"".join(piece.data for piece in client.tasks.logs(task, **options))


def test_output_outlives_a_removed_agent(cluster, spot, tmp_path):
    ok, binary = ("--node", spot.name, "--keep-logs"), random.Random(1).randbytes(3_000_000)
    code = "import random, sys; sys.stdout.buffer.write(random.Random(1).randbytes(3_000_000))"

    def submit(script, *options):
        return cluster.cli("task", "submit", *ok, *options, "--", "sh", "-c", script).stdout.strip()

    small, silent, large = (
        submit("seq 5; echo oops >&2"),
        submit("true"),
        submit(f"/usr/bin/python3 -c '{code}'"),
    )
    retried = submit("echo try $RAFTOS_TASK_ATTEMPT; [ $RAFTOS_TASK_ATTEMPT = 2 ]", "--retries", "1")
    array, plain = (
        submit("[ $RAFTOS_TASK_INDEX = 1 ] || echo $RAFTOS_TASK_INDEX", "--count", "70"),
        spot.run("echo x"),
    )
    (tmp_path / "job.sh").write_text("echo from the job")
    job = json.loads(cluster.cli("run", str(tmp_path / "job.sh"), *ok, "-d", "-o", "json").stdout)["id"]
    tasks = (small, silent, large, retried, array, plain, job)
    assert {spot.client.tasks.wait(each).state for each in tasks} == {"succeeded"}
    spot.remove()

    def logs(*arguments):
        ran = cluster.cli(*arguments)
        assert ran.exit_code == 0, ran.stderr
        return ran.stdout

    assert logs("logs", small) == "1\n2\n3\n4\n5\n"
    assert cluster.cli("logs", small).stderr == "oops\n"
    assert logs("task", "logs", small, "-f") == "1\n2\n3\n4\n5\n"
    assert logs("logs", silent) == ""
    assert logs("logs", retried) == "try 2\n"
    assert logs("logs", retried, "--previous") == "try 1\n"
    assert logs("logs", array).split() == ["0", *map(str, range(2, 70))]
    assert logs("run", "--attach", job) == "from the job\n"
    assert output(spot.client, large) == binary
    assert b"".join(getattr(each, "data", b"") for each in spot.client.tasks.collect(large)) == binary
    for lines in (0, 1, 3, 5_000, 10**6):
        expected = binary[:-1].split(b"\n")[-lines:] if lines else None
        assert output(spot.client, large, tail=lines) == (
            b"\n".join(expected) + binary[-1:] if lines else b""
        )
    missing = cluster.cli("logs", plain)
    assert missing.exit_code == 3
    assert "--keep-logs" in missing.stderr


def test_output_of_a_running_task_outlives_a_killed_agent(cluster, spot):
    script = "echo one; sleep 3; echo two; sleep 600"
    task, plain = spot.run(script, keep_logs=True, losses=0, cpu=0.1), spot.run(script, losses=0, cpu=0.1)
    wait_until("both lines are merged", lambda: [int(each.name) for each in spot.stored(task)] == [8])
    spot.kill()
    assert spot.client.tasks.wait(task).state == "failed"
    for arguments in (("logs", task), ("logs", task, "-f")):
        ran = cluster.cli(*arguments)
        assert ran.exit_code == 1, ran.stderr
        assert ran.stdout == "one\ntwo\n", ran.stderr
        assert "may be incomplete" in ran.stderr, ran.stderr
    missing = cluster.cli("logs", plain)
    assert missing.exit_code == 5
    assert "--keep-logs" in missing.stderr


def test_copy_of_a_task_that_is_not_lost_yet_is_incomplete_and_not_missing(cluster, spot):
    task = spot.run("echo one; sleep 600", keep_logs=True, lost_after_s=600, cpu=0.1)
    wait_until("its line is stored", lambda: spot.stored(task))
    spot.remove()
    ran = cluster.cli("logs", task)
    spot.client.tasks.cancel(task)
    assert ran.stdout == "one\n", ran.stderr
    assert "may be incomplete" in ran.stderr, ran.stderr
    assert ran.exit_code in {1, 5}  # 1 once it counts as lost.


def test_restarted_agent_continues_the_copy_and_drops_the_middle(spot):
    task = spot.run(
        "for n in 1 2; do head -c 12000000 /dev/zero; sleep 8; done; echo end",
        keep_logs=True,
        lost_after_s=60,
    )
    wait_until(
        "the first half is stored", lambda: any(int(each.name) == 12_000_000 for each in spot.stored(task))
    )
    kill(spot.daemon)
    spot.daemon = spot.start(variables={})
    assert spot.client.tasks.wait(task).attempt == 1
    spot.remove()
    pieces = list(spot.client.tasks.logs(task))
    assert sum(len(each.data) + each.missing_bytes for each in pieces) == 24_000_004
    assert [each.stream for each in (pieces[0], pieces[-1])] == ["stdout", "stdout"]
    assert 17 << 20 < sum(each.size_bytes for each in spot.stored(task)) < 20 << 20


def test_default_is_private_and_needs_a_grant(cluster, spot):
    grants = {"ann": ("--write", "files:/.jobs/{user}"), "bob": ("--read", "files:/")}
    for name, grant in grants.items():
        assert cluster.cli("policy", "set", name, "--write", "tasks", *grant).exit_code == 0
    with ExitStack() as stack:
        tokens = {name: new_token(cluster, name, policy=name) for name in grants}
        ann, bob = (stack.enter_context(client_of_token(cluster, each)) for each in tokens.values())
        with pytest.raises(Denied):
            spot.run("true", bob, keep_logs=True)
        assert "keep-logs: yes" in cluster.cli("task", "defaults", "--keep-logs").stdout
        assert spot.client.tasks.set_defaults(on_disconnect="stop").keep_logs
        hers, his = spot.run("echo private", ann), spot.run("echo unkept", bob)
        assert "keep-logs: no" in cluster.cli("task", "defaults", "--no-keep-logs").stdout
        assert {spot.client.tasks.wait(each).state for each in (hers, his)} == {"succeeded"}
        other = {"Authorization": f"Bearer {new_token(cluster, 'other', 'agent')}"}
        part = json.dumps({"id": hers, "attempt": 1, "start": 8, "pieces": []}).encode()
        assert cluster.request(cluster.members[0], "/v1/tasks/store_output", part, other).status == 403
        spot.remove()
        assert output(ann, hers) == b"private\n"
        with pytest.raises(NotFound):
            output(bob, hers)
        [part] = spot.stored(hers, "ann")
        assert b"private" not in bob.files.cat(f"/.jobs/ann/logs/{hers}/{hers}-1/{part.name}")
        assert spot.stored(his, "bob") == []
        assert [each.missing_bytes for each in bob.tasks.logs(his)] == [7]


def test_full_quota_fails_no_task_and_the_gap_is_reported(cluster, spot, tmp_path):
    (tmp_path / "job.sh").write_text("head -c 2000000 /dev/zero")
    spot.client.files.mkdir("/.jobs/carl")
    spot.client.files.set("/.jobs/carl", quota_bytes=1_000_000)
    with client_of_token(cluster, new_token(cluster, "carl")) as carl:
        job = carl.jobs.submit(tmp_path / "job.sh", keep_logs=True, where={"node": spot.name}).id
        assert carl.tasks.wait(job).state == "succeeded"
    spot.remove()
    ran = cluster.cli("logs", job)
    assert ran.exit_code == 1
    assert "is incomplete" in ran.stderr
    assert 0 < len(ran.stdout) < 1_000_000


@pytest.mark.parametrize(
    ("user", "files", "size"), [("dora", 1, 3_500_000), ("emil", 140, 25_000), ("finn", 12, 290_000)]
)
def test_stored_output_gives_way_to_outputs_and_checkpoints(cluster, spot, tmp_path, user, files, size):
    (tmp_path / "job.sh").write_text(f"""
        state=$RAFTOS_CHECKPOINT/state
        [ -e $state ] || {{ head -c 200000 /dev/urandom > $state; raftos-checkpoint; exit 1; }}
        for n in $(seq {files}); do head -c {size} /dev/urandom > $RAFTOS_OUTPUT/$n; done
    """)
    root, chatty = f"/.jobs/{user}", "head -c 3900000 /dev/urandom"
    spot.client.files.mkdir(root)
    spot.client.files.set(root, quota_bytes=4_000_000, retained_quota_bytes=100_000)
    with client_of_token(cluster, new_token(cluster, user)) as client:
        task = client.tasks.wait(spot.run(chatty, client, keep_logs=True)).id
        stored_bytes = sum(each.size_bytes for each in spot.stored(task, user))
        (tmp_path / "big.sh").write_text("head -c 4100000 /dev/urandom > $RAFTOS_OUTPUT/big")
        big = client.jobs.submit(tmp_path / "big.sh", where={"node": spot.name}).id
        assert client.tasks.wait(big).exit_code == 125
        assert spot.stored(task, user)
        job = client.jobs.submit(tmp_path / "job.sh", retries=1, where={"node": spot.name}).id
        assert client.tasks.wait(job).state == "succeeded", output(client, job)
        assert len(list(client.files.ls(f"{root}/runs/{job}/{job}/2/output"))) == files
        assert spot.client.files.stat(f"{root}/logs").keep_ms == 0
        assert 1_000_000 < stored_bytes < 2_400_000


def test_lost_quorum_fails_no_task_and_the_copy_is_completed_later(cluster, spot):
    task = spot.run("echo before; sleep 6; echo during", keep_logs=True, lost_after_s=120)
    wait_until("the first line is stored", lambda: bool(spot.stored(task)))
    cluster.kill(*cluster.members[1:])
    log = spot.folder / "original.log"
    wait_until("an upload fails", lambda: "cannot store task output" in log.read_text(), 60)
    cluster.start(*cluster.members[1:])
    assert spot.client.tasks.wait(task).state == "succeeded"
    assert spot.client.tasks.show(task).attempt == 1
    wait_until(
        "the copy is complete", lambda: any(each.name.endswith("last") for each in spot.stored(task)), 60
    )
    spot.remove()
    assert output(spot.client, task) == b"before\nduring\n"
