"""`$RAFTOS_CHECKPOINT` on real daemons."""

import json
from pathlib import Path

import pytest

from raftos.agent.supervisor import containment
from raftos.errors import InvalidInput
from tests.trees import read, write
from tests.waiting import wait_until
from tools.markdown import ROOT, blocks

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300), pytest.mark.usefixtures("project")]


@pytest.mark.parametrize("access", ["user", "none"])
def test_checkpoint_is_that_of_the_last_call(node, access):
    script = """
        cd $RAFTOS_CHECKPOINT
        case $RAFTOS_TASK_ATTEMPT in
            1) mkdir a empty; echo 'echo 1' > a/w; chmod +x a/w; ln -s a latest
               raftos-checkpoint; rm a/w; exit 1;;
            2) echo torn > a/w; kill -9 $$;;
            3) [ -d empty ] && latest/w > $RAFTOS_RESULT;;
        esac
    """
    write({"job.sh": script})
    ran = node.cli("run", "job.sh", "--retries", "2", "--access", access, "-o", "json")
    done = json.loads(ran.stdout)
    assert ran.exit_code == 0, ran.stdout
    assert done["result"] == 1, ran.stdout
    with node.client() as client:
        folder = f"{client.jobs.folder(done['id'])}/{done['id']}/1/checkpoint"
        assert client.files.status(folder).keep_ms == 0


def test_workers_of_the_barrier_recipe_resume_together(node):
    [recipe] = blocks(ROOT / "docs/reference/checkpoints.md", "py")
    save = "        progress.write_text("
    crash = "        if (os.environ['RAFTOS_TASK_ATTEMPT'], worker, step) == ('1', 1, 3): os.killpg(0, 9)\n"
    assert save in recipe.text
    write({"job.py": recipe.text.replace(save, crash + save)})
    ran = node.cli("run", "job.py", "--retries", "1", "--output-dir", "out", "-o", "json")
    assert ran.exit_code == 0, ran.stderr
    assert json.loads(ran.stdout)["attempt"] == 2
    assert read("out") == dict.fromkeys(["rows-0", "rows-1"], "0\n1\n2\n3\n4\n")


def test_checkpoint_that_is_saved_on_the_stop_signal_is_stored(node):
    script = """
        cp $RAFTOS_CHECKPOINT/n $RAFTOS_RESULT && exit
        trap 'echo 7 > $RAFTOS_CHECKPOINT/n; raftos-checkpoint; exit 0' TERM
        sleep 200 & wait
    """
    write({"job.sh": script})
    ran = node.cli("run", "job.sh", "--retries", "1", "--time-limit", "15s", "-o", "json")
    assert ran.exit_code == 0
    assert json.loads(ran.stdout)["result"] == 7


BUSY_LOG = 'while :; do echo; sleep 0.02; done > "$RAFTOS_CHECKPOINT/run é.log"'
SAVER = """
import os, pathlib, signal, sys, time

state = pathlib.Path(os.environ["RAFTOS_CHECKPOINT"], "state")

def save(*_):
    time.sleep(0.3)
    state.write_text("2")
    os.system("raftos-checkpoint")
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
            1) echo 1 > $RAFTOS_CHECKPOINT/state; raftos-checkpoint; exit 1;;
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
        ("python3 saver.py has-saved", "all", 1),
        ("python3 saver.py is-writing", "all", 1),
        ("python3 saver.py hangs", "all", 1),
        ("python3 saver.py saves-too-slowly", "all", 1),
        (f"{BUSY_LOG} & python3 saver.py saves", "all", 2),
    ],
)
def test_any_process_can_declare_on_the_stop_signal(node, line, target, resumed):
    with node.client() as client:
        job = start_second_attempt(node, client, line, "--stop-target", target, "--access", "none")
        client.tasks.cancel(job)
        client.tasks.wait(job)
        shown = json.loads(node.cli("task", "show", job, "-o", "json").stdout).get("checkpoint")
        client.tasks.retry(job)
        assert client.tasks.wait(job).result == resumed
        assert shown["attempt"] == resumed
        assert client.jobs.checkpoint(job).spare_attempt is None


def test_upload_may_outlast_the_stop_timeout(node):
    line = "head -c 60M /dev/urandom > $RAFTOS_CHECKPOINT/weights; python3 saver.py has-saved"
    with node.client() as client:
        job = start_second_attempt(node, client, line, "--stop-timeout", "0.5s", "--auto-checkpoint")
        client.tasks.cancel(job)
        client.tasks.wait(job)
    assert "60.0 MiB from attempt 2" in node.cli("task", "show", job).stdout


def test_full_quota_costs_only_the_new_checkpoint(node):
    line = "head -c 2M /dev/urandom > $RAFTOS_CHECKPOINT/weights; python3 saver.py saves"
    with node.client() as client:
        job = start_second_attempt(node, client, line, "--auto-checkpoint")
        assert node.cli("fs", "set", client.jobs.folder(job), "--quota", "1MiB").exit_code == 0
        client.tasks.cancel(job)
        client.tasks.wait(job)
        assert "attempt 2 ended without storing" in node.cli("task", "show", job).stdout
        client.tasks.retry(job)
        assert client.tasks.wait(job).result == 1


@pytest.mark.parametrize("line", ["python3 saver.py grows", f"{BUSY_LOG} & python3 saver.py grows; sleep 99"])
def test_automatic_checkpoint_is_stored_after_a_memory_kill(node, line):
    resumed = 2
    if "memory" in containment.delegated_controllers(containment.writable_cgroup()):
        resumed = 1  # Cgroup v2 kills the launcher too.
    with node.client() as client:
        job = start_second_attempt(
            node, client, f"echo ready; {line}", "--memory", "128MiB", "--auto-checkpoint"
        )
        assert "more memory" in client.tasks.wait(job).reason
        client.tasks.retry(job)
        assert client.tasks.wait(job).result == resumed


def test_failure_beside_a_busy_log_stores_the_checkpoint(node):
    line = "cd $RAFTOS_CHECKPOINT; while :; do echo; done > log & echo 2 > state; echo ready; sleep 0.2"
    with node.client() as client:
        job = start_second_attempt(node, client, line, "--auto-checkpoint")
        client.tasks.wait(job)
        client.tasks.retry(job)
        assert client.tasks.wait(job).result == 2


def test_undeclared_files_are_reported_while_the_job_runs(node):
    write({"job.sh": "touch $RAFTOS_CHECKPOINT/state; sleep 99"})
    job = node.cli("run", "job.sh", "--checkpoint-interval", "1s", "--detach").stdout.strip()
    wait_until("it is shown", lambda: "are not kept" in node.cli("task", "show", job).stdout, 60)
    wait_until("it is logged", lambda: "--auto-checkpoint" in node.cli("logs", job).stderr)
    node.cli("task", "cancel", job)


@pytest.mark.parametrize("words", [[], ["--count", "2", "--merge", "sum"]])
def test_run_reports_undeclared_files(node, words):
    write({"job.sh": "echo 1 | tee $RAFTOS_RESULT > $RAFTOS_CHECKPOINT/state"})
    ran = node.cli("run", "job.sh", *words)
    assert (ran.exit_code, "raftos-checkpoint" in ran.stderr) == (0, True)


def test_option_works_alike_in_a_trigger_a_service_and_apply(node):
    script = "cp $RAFTOS_OUTPUT/n $RAFTOS_RESULT || { echo 7 > $RAFTOS_OUTPUT/n; kill -9 $$; }"
    applied = '[trigger.b]\ncron = "@yearly"\nscript = "job.sh"\nretries = 1\nauto-checkpoint = true\n'
    write({"job.sh": script, "apply.toml": applied, "serve.sh": "sleep 99"})
    options = ("--script", "job.sh", "--retries", "1", "--auto-checkpoint")
    assert node.cli("trigger", "add", "a", "--cron", "@yearly", *options).exit_code == 0
    assert node.cli("apply", "-f", "apply.toml").exit_code == 0
    with node.client() as client:
        for name in "ab":
            assert client.tasks.wait(client.triggers.fire(name).id).result == 7
        client.services.run("c", script="serve.sh", auto_checkpoint=True)
        for value in (True, False):
            client.services.update("c", script="serve.sh", auto_checkpoint=value)
            assert ("RAFTOS_AUTO_CHECKPOINT" in client.services.show("c").current.env) == value
        client.services.remove("c")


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
        job = client.jobs.submit("job.sh", count=2, cpu=0.1, auto_checkpoint=True, checkpoint_interval_s=1).id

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
        echo $RAFTOS_TASK_ATTEMPT > $RAFTOS_CHECKPOINT/state; raftos-checkpoint
        [ $RAFTOS_TASK_ATTEMPT = 3 ] && mkfifo $RAFTOS_OUTPUT/pipe
    """
    write({"job.sh": script})
    with node.client() as client:
        job = client.jobs.submit("job.sh", retries=2).id
        assert client.tasks.wait(job).exit_code == 125
        assert client.jobs.checkpoint(job).spare_attempt == 2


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
        raftos-checkpoint || exit
        trap 'exit 0' TERM
        [ $RAFTOS_TASK_ATTEMPT = 4 ] || { sleep 99 & wait; }
        wc -l < $RAFTOS_CHECKPOINT/attempts > $RAFTOS_RESULT
    """
    with node.client() as client:
        done = client.tasks.wait(submit_with_quota(client, script, 2_100_000, retries=3, time_limit_s=15))
        assert done.state == "succeeded"
        assert done.result == 4


def test_automatic_checkpoint_is_stored_if_an_output_fails_the_job(node):
    write({"job.sh": "cp $RAFTOS_OUTPUT/n $RAFTOS_RESULT || { cd $RAFTOS_OUTPUT; echo 7 > n; mkfifo pipe; }"})
    with node.client() as client:
        done = client.jobs.run("job.sh", auto_checkpoint=True, retries=1)
    assert ([each.exit_code for each in done.attempts], done.result) == ([125, 0], 7)


def test_pair_that_does_not_fit_leaves_the_previous_one(node):
    script = """
        echo $RAFTOS_TASK_ATTEMPT >> $RAFTOS_CHECKPOINT/attempts
        cp $RAFTOS_CHECKPOINT/attempts $RAFTOS_OUTPUT/$RAFTOS_TASK_ATTEMPT
        [ $RAFTOS_TASK_ATTEMPT = 2 ] && head -c 2M /dev/urandom > $RAFTOS_OUTPUT/large
        [ $RAFTOS_TASK_ATTEMPT = 3 ]
    """
    with node.client() as client:
        job = submit_with_quota(client, script, 1_000_000, auto_checkpoint=True, retries=2)
        client.tasks.wait(job)
        client.jobs.fetch(job, "out")
    assert read("out") == {"1": "1\n", "3": "1\n3\n"}


@pytest.mark.parametrize("flags", [[], ["--auto-checkpoint"]])
def test_outputs_resume_only_with_the_checkpoint(node, flags):
    script = """
        echo $RAFTOS_TASK_ATTEMPT | tee $RAFTOS_CHECKPOINT/step > $RAFTOS_RESULT
        [ $RAFTOS_TASK_ATTEMPT = 2 ] || echo $RAFTOS_TASK_ATTEMPT >> $RAFTOS_OUTPUT/rows
        [ $RAFTOS_TASK_ATTEMPT = 3 ]
    """
    write({"job.sh": script})
    job = node.cli("run", "job.sh", "--retries", "2", "--detach", *flags).stdout.strip()
    ran = node.cli("run", "--attach", job, "--merge", "sum", "--output-dir", "out")
    assert read("out") == {"rows": "1\n3\n" if flags else "3\n"}
    assert ran.exit_code == 0


def test_spare_gives_way_to_another_tasks_outputs(node):
    script = f"""
        [ $RAFTOS_TASK_INDEX = 0 ] && head -c 1000000 /dev/urandom > $RAFTOS_CHECKPOINT/model && exit 1
        until [ -e {Path("failed").absolute()} ]; do sleep 0.1; done
        for n in $(seq 20); do head -c 50000 /dev/urandom > $RAFTOS_OUTPUT/$n; done
    """
    with node.client() as client:
        job = submit_with_quota(client, script, 2_100_000, count=2, cpu=0.1, retries=1, auto_checkpoint=True)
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


def test_outputs_of_stopped_attempts_stay(node):
    write({"job.sh": PARTS})
    with node.client() as client:
        job = client.jobs.submit("job.sh", priority=10, preemptible=True).id
        wait_until_ready(client, job, 1)
        client.tasks.cancel(job)
        client.tasks.wait(job)
        assert stored_parts(client, job) == ["1/output/part-1"]
        client.tasks.retry(job)
        wait_until_ready(client, job, 2)
        client.tasks.submit(["true"], cpu=client.machines.show("n1").capacity["cpu"] / 1000)
        client.tasks.wait(job)
        assert stored_parts(client, job) == [f"{each}/output/part-{each}" for each in "123"]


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
        "echo $$RAFTOS_TASK_ATTEMPT >&3; raftos-checkpoint"
    )
    script = "mkdir -p $RAFTOS_CHECKPOINT/configured; make -s $(seq -f $RAFTOS_OUTPUT/%g 4); exit"
    write({"job.sh": script, "Makefile": f"$(RAFTOS_OUTPUT)/%: Makefile\n\t{recipe}\n"})
    with node.client() as client:
        job = client.jobs.submit("job.sh", inputs=["Makefile"]).id
        for attempt in (1, 2, 3):
            wait_until_ready(client, job, attempt)
            client.tasks.cancel(job)
            client.tasks.wait(job)
            client.tasks.retry(job)
        client.tasks.wait(job)
        client.jobs.fetch(job, "out")
    assert read("out") == {name: f"{name}\n" for name in "1234"}


@pytest.mark.parametrize("line", ["python3 saver.py is-writing", "python3 saver.py saves-too-slowly"])
def test_automatic_checkpoint_is_stored_while_it_changes(node, line):
    with node.client() as client:
        job = start_second_attempt(node, client, line, "--auto-checkpoint", "--access", "none")
        client.tasks.cancel(job)
        client.tasks.wait(job)
        assert client.jobs.checkpoint(job).attempt == 2
        assert client.jobs.checkpoint(job).spare_attempt == 1


def test_automatic_job_can_start_from_scratch_and_has_a_spare(node):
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
        failed = client.jobs.run("job.sh", auto_checkpoint=True, retries=2)
        assert failed.exit_code == 3
        client.jobs.retry_from_spare(failed.id)
        assert client.tasks.wait(failed.id).result == 1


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
