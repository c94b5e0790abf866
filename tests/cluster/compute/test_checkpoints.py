"""`$RAFTOS_CHECKPOINT` on real daemons."""

import json
import time
from pathlib import Path

import pytest

from raftos.agent.supervisor import containment
from raftos.errors import InvalidInput
from raftos.launcher.ending import SETTLE_S
from tests.trees import read, write
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300), pytest.mark.usefixtures("project")]


@pytest.mark.parametrize("access", ["user", "none"])
def test_checkpoint_is_stored_on_failure_but_not_after_a_kill(node, access):
    script = """
        cd $RAFTOS_CHECKPOINT
        case $RAFTOS_TASK_ATTEMPT in
            1) mkdir a empty; echo 'echo 1' > a/w; chmod +x a/w; ln -s a latest; exit 1;;
            2) echo torn > a/w; kill -9 $$;;
            3) [ -d empty ] && latest/w > $RAFTOS_RESULT;;
        esac
    """
    write({"job.sh": script})
    ran = node.cli("run", "job.sh", "--retries", "2", "--access", access, "-o", "json")
    done = json.loads(ran.stdout)
    assert ran.exit_code == 0, ran.stdout
    assert done["result"] == 1, ran.stdout
    assert done["where"]["launcher_v2"] == "yes", ran.stdout
    with node.client() as client:
        folder = f"{client.jobs.folder(done['id'])}/{done['id']}/1/checkpoint"
        assert client.files.status(folder).keep_ms == 0


def test_checkpoint_that_is_saved_on_the_stop_signal_is_stored(node):
    script = """
        cp $RAFTOS_CHECKPOINT/n $RAFTOS_RESULT && exit
        trap 'echo 7 > $RAFTOS_CHECKPOINT/n; exit 0' TERM
        sleep 200 & wait
    """
    write({"job.sh": script})
    ran = node.cli("run", "job.sh", "--retries", "1", "--time-limit", "15s", "-o", "json")
    assert ran.exit_code == 0
    assert json.loads(ran.stdout)["result"] == 7


INTERVAL = "RAFTOS_CHECKPOINT_INTERVAL_S"
BUSY_LOG = 'while :; do echo; sleep 0.02; done > "$RAFTOS_CHECKPOINT/run é.log"'
SAVER = """
import os, pathlib, signal, sys, time

state = pathlib.Path(os.environ["RAFTOS_CHECKPOINT"], "state")

def save(*_):
    time.sleep(0.3)
    state.write_text("2")
    sys.exit(1)

def hang(*_):
    state.write_text("2")
    time.sleep(99)

def write_on(*_):
    while True:
        state.write_text("0")
        time.sleep(0.01)

match sys.argv[1]:
    case "saves":
        signal.signal(signal.SIGTERM, save)
    case "hangs":
        signal.signal(signal.SIGTERM, hang)
    case "saves-too-slowly":
        signal.signal(signal.SIGTERM, write_on)
    case "has-saved":
        state.write_text("2")
        time.sleep(1)
    case "is-writing":
        print("ready")
        write_on()
    case "grows":
        state.write_text("2")
        time.sleep(3)
        ballast = b"x" * (200 << 20)
print("ready")
time.sleep(99)
"""


def start_second_attempt(node, client, line, *options):
    """The first attempt stores the checkpoint 1, the second runs `line`, and the third returns it."""
    script = f"""
        case $RAFTOS_TASK_ATTEMPT in
            1) echo 1 > $RAFTOS_CHECKPOINT/state; exit 1;;
            2) {line}; exit 1;;
            3) cp $RAFTOS_CHECKPOINT/state $RAFTOS_RESULT;;
        esac
    """
    write({"job.sh": script, "saver.py": SAVER})
    words = ("--input", "saver.py", "--retries", "1", "--stop-timeout", "4s", "--detach", *options)
    job = node.cli("run", "job.sh", *words).stdout.strip()
    wait_until("it is ready", lambda: any(b"ready" in each.data for each in client.tasks.logs(job)), 60)
    return job


@pytest.mark.parametrize(
    ("line", "target", "resumed"),
    [
        ("python3 saver.py saves", "all", 2),
        ("python3 saver.py saves", "main", 2),
        ("python3 saver.py saves | cat", "all", 2),
        ("setsid python3 saver.py saves & wait", "all", 2),
        ("(trap '' TERM; sleep 99) & python3 saver.py saves", "all", 2),
        ("python3 saver.py has-saved", "all", 2),
        ("python3 saver.py is-writing", "all", 1),
        ("python3 saver.py hangs", "all", 2),
        ("python3 saver.py saves-too-slowly", "all", 1),
        (f"{BUSY_LOG} & python3 saver.py saves", "all", 2),
    ],
)
def test_stop_stores_what_any_process_saved_but_no_cut_write(node, line, target, resumed):
    with node.client() as client:
        job = start_second_attempt(node, client, line, "--stop-target", target, "--access", "none")
        client.tasks.cancel(job)
        client.tasks.wait(job)
        shown = json.loads(node.cli("task", "show", job, "-o", "json").stdout).get("checkpoint")
        client.tasks.retry(job)
        assert client.tasks.wait(job).result == resumed
        assert shown["attempt"] == resumed
        assert shown["lost_attempts"] == ([2] if resumed == 1 else [])
        assert client.jobs.checkpoint(job).spare_attempt is None


def test_upload_may_outlast_the_stop_timeout(node):
    line = "head -c 60M /dev/urandom > $RAFTOS_CHECKPOINT/weights; python3 saver.py has-saved"
    with node.client() as client:
        job = start_second_attempt(node, client, line, "--stop-timeout", "0.5s")
        client.tasks.cancel(job)
        client.tasks.wait(job)
    assert "60.0 MiB from attempt 2" in node.cli("task", "show", job).stdout


def test_full_quota_costs_only_the_new_checkpoint(node):
    line = "head -c 2M /dev/urandom > $RAFTOS_CHECKPOINT/weights; python3 saver.py saves"
    with node.client() as client:
        job = start_second_attempt(node, client, line)
        assert node.cli("fs", "set", client.jobs.folder(job), "--quota", "1MiB").exit_code == 0
        client.tasks.cancel(job)
        client.tasks.wait(job)
        assert "attempt 2 ended without storing" in node.cli("task", "show", job).stdout
        client.tasks.retry(job)
        assert client.tasks.wait(job).result == 1


@pytest.mark.parametrize(
    ("line", "resumed"),
    [
        ("python3 saver.py grows", 2),
        ("python3 saver.py grows; sleep 99", 2),
        (f"{BUSY_LOG} & python3 saver.py grows", 1),
    ],
)
def test_memory_kill_keeps_only_a_checkpoint_at_rest(node, line, resumed):
    if "memory" in containment.delegated_controllers(containment.writable_cgroup()):
        resumed = 1  # Cgroup v2 kills the launcher too.
    with node.client() as client:
        job = start_second_attempt(node, client, f"echo ready; {line}", "--memory", "128MiB")
        assert "more memory" in client.tasks.wait(job).reason
        client.tasks.retry(job)
        assert client.tasks.wait(job).result == resumed


def test_failure_beside_a_busy_log_stores_the_checkpoint(node):
    line = "cd $RAFTOS_CHECKPOINT; while :; do echo; done > log & echo 2 > state; echo ready; sleep 0.2"
    with node.client() as client:
        job = start_second_attempt(node, client, line)
        client.tasks.wait(job)
        client.tasks.retry(job)
        assert client.tasks.wait(job).result == 2


def test_busy_file_is_named(node):
    with node.client() as client:
        job = start_second_attempt(node, client, f"echo ready; {BUSY_LOG}", "--env", f"{INTERVAL}=1")
        wait_until("it is shown", lambda: "'run é.log' keeps" in node.cli("task", "show", job).stdout)
        client.tasks.cancel(job)
        client.tasks.wait(job)
        assert "'run é.log' keeps" in b"".join(each.data for each in client.tasks.logs(job)).decode()


def test_retry_starts_from_an_earlier_attempts_spare(node):
    with node.client() as client:
        job = start_second_attempt(node, client, "python3 saver.py saves")
        assert node.cli("task", "retry", job, "--from-spare").exit_code == 4
        client.tasks.cancel(job)
        client.tasks.wait(job)
        before = client.jobs.checkpoint(job)
        with pytest.raises(InvalidInput):
            client.jobs.retry_from_spare(job, time_limit_s=0)
        assert client.jobs.checkpoint(job) == before
        assert "a spare from attempt 1" in node.cli("task", "show", job).stdout
        assert node.cli("task", "retry", job, "--from-spare", "--memory", "1GiB").exit_code == 0
        assert client.tasks.wait(job).result == 1
        assert node.cli("fs", "tree", client.jobs.folder(job)).stdout.count(".tar") == 1


def test_periodic_copy_is_the_spare_of_each_task_of_an_array(node):
    script = """
        cd $RAFTOS_CHECKPOINT; cp state $RAFTOS_RESULT && exit
        trap 'echo torn > state; exit 1' TERM
        echo 1$RAFTOS_TASK_INDEX > state; sleep 99 & wait
    """
    write({"job.sh": script})
    with node.client() as client:
        job = client.jobs.submit("job.sh", count=2, cpu=0.1, access="none", env={INTERVAL: "1"}).id

        def are_stored():
            found = [client.jobs.checkpoint(f"{job}.{each}") for each in (1, 2)]
            return all(each and each.attempt for each in found)

        wait_until("both have a checkpoint", are_stored)
        client.tasks.cancel(job)
        client.tasks.wait(job)
        client.jobs.retry_from_spare(job, cpu=0.2)
        assert client.jobs.gather(job, merge="list").value == [10, 11]


def test_spare_stays_if_an_output_fails_the_job(node):
    script = """
        echo $RAFTOS_TASK_ATTEMPT > $RAFTOS_CHECKPOINT/state
        [ $RAFTOS_TASK_ATTEMPT = 3 ] && mkfifo $RAFTOS_OUTPUT/pipe
    """
    write({"job.sh": script})
    with node.client() as client:
        job = client.jobs.submit("job.sh", retries=2).id
        assert client.tasks.wait(job).exit_code == 125
        assert client.jobs.checkpoint(job).spare_attempt == 1


def submit_with_quota(client, script, quota_bytes, **options):
    gate = Path("go").absolute()
    write({"job.sh": f"until [ -e {gate} ]; do sleep 0.1; done\n{script}"})
    job = client.jobs.submit("job.sh", access="none", **options).id
    client.files.mkdir(client.jobs.folder(job))
    client.files.set(client.jobs.folder(job), quota_bytes=quota_bytes)
    gate.touch()
    return job


def test_room_for_two_is_enough_beside_the_outputs_of_stopped_attempts(node):
    script = """
        echo $RAFTOS_TASK_ATTEMPT >> $RAFTOS_CHECKPOINT/attempts
        head -c 1000000 /dev/urandom | tee $RAFTOS_OUTPUT/model > $RAFTOS_CHECKPOINT/model
        trap 'exit 0' TERM
        [ $RAFTOS_TASK_ATTEMPT = 4 ] || { sleep 99 & wait; }
        wc -l < $RAFTOS_CHECKPOINT/attempts > $RAFTOS_RESULT
    """
    with node.client() as client:
        done = client.tasks.wait(submit_with_quota(client, script, 2_100_000, retries=3, time_limit_s=15))
        assert done.state == "succeeded"
        assert done.result == 4


@pytest.mark.parametrize("resume_outputs", [False, True])
def test_checkpoint_is_stored_if_the_outputs_do_not_fit(node, resume_outputs):
    script = """
        [ -e $RAFTOS_CHECKPOINT/model ] && exit
        head -c 500000 /dev/urandom > $RAFTOS_CHECKPOINT/model
        for n in 1 2 3 4; do head -c 300000 /dev/urandom > $RAFTOS_OUTPUT/$n; done
    """
    with node.client() as client:
        job = submit_with_quota(client, script, 1_000_000, resume_outputs=resume_outputs)
        assert client.tasks.wait(job).exit_code == 125
        assert len(client.jobs.fetch(job, "out")) == 1
        assert node.cli("task", "retry", job, "--from-spare").exit_code == 4
        client.tasks.retry(job)
        assert client.tasks.wait(job).state == "succeeded"
        assert client.jobs.checkpoint(job).outputs_discarded


def test_pair_that_does_not_fit_leaves_the_previous_one(node):
    script = """
        echo $RAFTOS_TASK_ATTEMPT >> $RAFTOS_CHECKPOINT/attempts
        cp $RAFTOS_CHECKPOINT/attempts $RAFTOS_OUTPUT/$RAFTOS_TASK_ATTEMPT
        [ $RAFTOS_TASK_ATTEMPT = 2 ] && head -c 2M /dev/urandom > $RAFTOS_OUTPUT/large
        [ $RAFTOS_TASK_ATTEMPT = 3 ]
    """
    with node.client() as client:
        job = submit_with_quota(client, script, 1_000_000, resume_outputs=True, retries=2)
        client.tasks.wait(job)
        client.jobs.fetch(job, "out")
    assert read("out") == {"1": "1\n", "3": "1\n3\n"}


@pytest.mark.parametrize("flags", [[], ["--resume-outputs"]])
def test_outputs_resume_or_their_loss_is_reported(node, flags):
    script = """
        echo $RAFTOS_TASK_ATTEMPT | tee $RAFTOS_CHECKPOINT/step > $RAFTOS_RESULT
        [ $RAFTOS_TASK_ATTEMPT = 2 ] || echo $RAFTOS_TASK_ATTEMPT >> $RAFTOS_OUTPUT/rows
        [ $RAFTOS_TASK_ATTEMPT = 3 ]
    """
    write({"job.sh": script})
    job = node.cli("run", "job.sh", "--retries", "2", "--detach", *flags).stdout.strip()
    ran = node.cli("run", "--attach", job, "--merge", "sum", "--output-dir", "out")
    assert read("out") == {"rows": "1\n3\n" if flags else "3\n"}
    assert ("discarded" in ran.stderr) == (not flags)
    assert ("discarded" in node.cli("task", "show", job).stdout) == (not flags)


def test_spare_gives_way_to_another_tasks_outputs(node):
    script = f"""
        [ $RAFTOS_TASK_INDEX = 0 ] && head -c 1000000 /dev/urandom > $RAFTOS_CHECKPOINT/model && exit 1
        until [ -e {Path("failed").absolute()} ]; do sleep 0.1; done
        for n in $(seq 20); do head -c 50000 /dev/urandom > $RAFTOS_OUTPUT/$n; done
    """
    with node.client() as client:
        job = submit_with_quota(client, script, 2_100_000, count=2, cpu=0.1, retries=1)
        client.tasks.wait(f"{job}.1")
        assert client.jobs.checkpoint(f"{job}.1").spare_attempt == 1
        Path("failed").touch()
        assert client.tasks.wait(f"{job}.2").state == "succeeded"
        assert client.jobs.checkpoint(f"{job}.1").attempt == 2


PARTS = """
echo $RAFTOS_TASK_ATTEMPT > $RAFTOS_CHECKPOINT/step
head -c 300000 /dev/urandom > $RAFTOS_OUTPUT/part-$RAFTOS_TASK_ATTEMPT
trap 'exit 0' TERM
echo ready $RAFTOS_TASK_ATTEMPT
[ $RAFTOS_TASK_ATTEMPT = 3 ] || { sleep 99 & wait; }
"""


def wait_until_ready(client, job, attempt):
    line = f"ready {attempt}".encode()
    wait_until("it is ready", lambda: any(line in each.data for each in client.tasks.logs(job)), 60)


def stored_parts(client, job):
    paths = (each.path for each in client.files.tree(client.jobs.folder(job)))
    return sorted("/".join(path.split("/")[-3:]) for path in paths if "/part-" in path)


@pytest.mark.parametrize(("resume_outputs", "attempts"), [(False, "123"), (True, "333")])
def test_outputs_of_stopped_attempts_stay_unless_they_have_resumed(node, resume_outputs, attempts):
    write({"job.sh": PARTS})
    with node.client() as client:
        job = client.jobs.submit(
            "job.sh", access="none", priority=10, preemptible=True, resume_outputs=resume_outputs
        ).id
        wait_until_ready(client, job, 1)
        client.tasks.cancel(job)
        client.tasks.wait(job)
        assert stored_parts(client, job) == ["1/output/part-1"]
        client.tasks.retry(job)
        wait_until_ready(client, job, 2)
        client.tasks.submit(["true"], cpu=client.machines.show("n1").capacity["cpu"] / 1000)
        client.tasks.wait(job)
        assert stored_parts(client, job) == [
            f"{each}/output/part-{at}" for at, each in enumerate(attempts, 1)
        ]


@pytest.mark.parametrize("is_cancelled", [True, False])
def test_outputs_give_way_to_another_task_only_if_the_node_stopped_them(node, is_cancelled):
    script = f"""
        head -c 600000 /dev/urandom > $RAFTOS_OUTPUT/part-$RAFTOS_TASK_INDEX
        trap 'exit 0' TERM
        echo ready 1
        until [ -e {Path.cwd()}/$RAFTOS_TASK_INDEX ]; do sleep 0.1; done
        kill 0
    """
    with node.client() as client:
        job = submit_with_quota(client, script, 1_000_000, count=2, cpu=0.1)
        wait_until_ready(client, f"{job}.1", 1)
        if is_cancelled:
            client.tasks.cancel(f"{job}.1")
        else:
            Path("0").touch()
        client.tasks.wait(f"{job}.1")
        assert stored_parts(client, job) == ["1/output/part-0"]
        Path("1").touch()
        client.tasks.wait(job)
        assert stored_parts(client, job) == [f"1/output/part-{is_cancelled:d}"]


def test_make_into_the_outputs_advances_beside_an_unchanged_checkpoint(node):
    recipe = (
        "exec 3> $@; [ $* -le $$RAFTOS_TASK_ATTEMPT ] || { echo ready $$RAFTOS_TASK_ATTEMPT; sleep 99; }; "
        "echo $$RAFTOS_TASK_ATTEMPT >&3"
    )
    script = "mkdir -p $RAFTOS_CHECKPOINT/configured; make -s $(seq -f $RAFTOS_OUTPUT/%g 4); exit"
    write({"job.sh": script, "Makefile": f"$(RAFTOS_OUTPUT)/%: Makefile\n\t{recipe}\n"})
    with node.client() as client:
        job = client.jobs.submit("job.sh", inputs=["Makefile"], resume_outputs=True).id
        for attempt in (1, 2, 3):
            wait_until_ready(client, job, attempt)
            if attempt == 1:
                time.sleep(SETTLE_S)
            client.tasks.cancel(job)
            client.tasks.wait(job)
            client.tasks.retry(job)
        client.tasks.wait(job)
        client.jobs.fetch(job, "out")
    assert read("out") == {name: f"{name}\n" for name in "1234"}


@pytest.mark.parametrize("line", ["python3 saver.py is-writing", "python3 saver.py saves-too-slowly"])
def test_crash_safe_checkpoint_is_stored_while_it_changes(node, line):
    with node.client() as client:
        job = start_second_attempt(node, client, line, "--crash-safe", "--access", "none")
        client.tasks.cancel(job)
        assert client.tasks.wait(job).where["launcher_v5"] == "yes"
        assert client.jobs.checkpoint(job).attempt == 2
        assert client.jobs.checkpoint(job).spare_attempt == 1


def test_crash_safe_job_can_start_from_scratch_and_has_a_spare(node):
    script = """
        case $RAFTOS_TASK_ATTEMPT in
            1) echo 1 > $RAFTOS_CHECKPOINT/state; kill -9 $$;;
            2) rm $RAFTOS_CHECKPOINT/state; exit 1;;
            3) ls $RAFTOS_CHECKPOINT | grep . || exit 3;;
            4) cp $RAFTOS_CHECKPOINT/state $RAFTOS_RESULT;;
        esac
    """
    write({"job.sh": script})
    with node.client() as client:
        failed = client.jobs.run("job.sh", crash_safe=True, retries=2)
        assert failed.exit_code == 3
        client.jobs.retry_from_spare(failed.id)
        assert client.tasks.wait(failed.id).result == 1


def test_container_cannot_be_crash_safe(node):
    write({"job.sh": "true"})
    with node.client() as client, pytest.raises(InvalidInput, match="no checkpoint"):
        client.jobs.submit("job.sh", image="debian", crash_safe=True)


@pytest.mark.parametrize(
    ("words", "name"),
    [
        (["task", "submit", "--placeholders", "--", "echo", "{.}"], "echo"),
        (["task", "submit", "--", "sh", "-c", "printf %s {}"], "printf"),
        (["task", "submit", "--placeholders", "--name", "own", "--", "echo", "{.}"], "own"),
        (["run", "job.sh", "--detach", "--placeholders", "--", "{.}"], "job.sh"),
    ],
)
def test_array_with_placeholders_is_named_after_its_program(node, words, name):
    write({"job.sh": "true", "items": "a;b.txt\n"})
    submitted = node.cli(*words[:2], "--each", "items", *words[2:])
    with node.client() as client:
        assert client.tasks.wait(submitted.stdout.strip()).name == name
