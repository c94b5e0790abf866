"""`raftos run` and `client.jobs` on real daemons."""

import hashlib
import json
import os
import shlex
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftos.client.jobs import store
from tests.cluster.harness.daemons import running_cluster
from tests.trees import read, write
from tests.waiting import wait_until
from tools.markdown import ROOT, blocks

pytestmark = [pytest.mark.timeout(240), pytest.mark.usefixtures("project")]
nightly = pytest.mark.nightly

UPPER = 'tr a-z A-Z < "$1" > "$RAFTOS_OUTPUT/${1##*/}"\n'


def each(cluster, items, *arguments):
    return cluster.cli("run", "job.sh", "--each", "-", *arguments, stdin="\n".join(items).encode())


def test_each_task_gets_its_own_input_and_outputs_are_fetched(node):
    write({"job.sh": f"echo in/*\n{UPPER}".replace("\n", "\r\n"), "in/a": "x", "in/b $é": "", "in/z": "z"})
    ran = each(node, ["in/a", "./in/b $é"], "--input", "in", "--output-dir", "out", "--", "{}")
    assert ran.exit_code == 0, ran.stderr
    assert ran.stdout == "in/a in/z\nin/b $é in/z\n", ran.stderr
    assert read("out") == {"a": "X", "b $é": ""}


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ("missing.sh", "missing.sh"),
        ("job.sh --input missing", "missing"),
        ("job.sh --output-dir job.sh/out", "job.sh/out"),
        ("job.sh --count 2 --need 3", "need"),
        ("job.sh --cwd /", "--cwd"),
        ("job.sh --detach --output-dir out", "--attach"),
        ("analytics.forecast", "FILE.csv"),
    ],
)
def test_bad_input_submits_nothing(node, arguments, named):
    write({"job.sh": ""})
    before = node.cli("task", "ls", "-o", "name").stdout
    ran = node.cli("run", *arguments.split())
    assert ran.exit_code == 2, ran.stderr
    assert named in ran.stderr, ran.stderr
    assert node.cli("task", "ls", "-o", "name").stdout == before


@nightly
def test_python_imports_its_inputs_and_keeps_exit_code_and_logs(node):
    write({"src/job.py": "import sys, lib; print(lib.X, sys.argv[1]); sys.exit(7)", "src/lib.py": "X = 5"})
    ran = node.cli("run", "src/job.py", "--input", "src", "--keep-logs", "-o", "json", "--", "{}")
    job = json.loads(ran.stdout)["id"]
    assert ran.exit_code == 7
    assert node.cli("logs", job).stdout == "5 {}\n"


@nightly
def test_absolute_items_and_placeholders(node, tmp_path):
    write({"job.sh": 'cp "$1" "$RAFTOS_OUTPUT/$2"', "../data/a.txt": "x" * 9_000_000})
    options = ("--input", "../data", "--output-dir", "out", "--placeholders", "--", "{}", "{/.}")
    assert each(node, [f"{tmp_path}/data/a.txt"], *options).exit_code == 0
    assert read("out") == {"a": "x" * 9_000_000}


@nightly
def test_failed_item_is_named_and_other_outputs_are_fetched(node):
    write({"job.sh": 'touch $RAFTOS_OUTPUT/$1; [ $1 = good ] || { echo "no luck" >&2; exit 3; }'})
    ran = each(node, ["good", "bad"], "--output-dir", "out", "--", "{}")
    assert ran.exit_code == 1
    assert read("out") == {"good": ""}
    assert "(bad): failed: no luck" in ran.stderr


@nightly
def test_only_the_accepted_attempt_is_fetched_after_detach(node):
    write({"job.sh": "echo $RAFTOS_TASK_ATTEMPT > $RAFTOS_OUTPUT/n; [ $RAFTOS_TASK_ATTEMPT = 2 ]"})
    job = node.cli("run", "job.sh", "--retries", "1", "--detach").stdout.strip()
    with node.client() as client:
        client.files.put(f"{client.jobs.folder(job)}/{job}/1/output/stale", b"")
    assert node.cli("run", "--attach", job, "--output-dir", "out").exit_code == 0
    assert read("out") == {"n": "2\n"}


@nightly
def test_equal_output_names_are_an_error_and_both_are_kept(node):
    write({"job.sh": "echo $1 > $RAFTOS_OUTPUT/same"})
    ran = each(node, "ab", "--output-dir", "out", "--", "{}")
    assert ran.exit_code == 125
    assert sorted(read("out").values()) == ["a\n", "b\n"]


@nightly
@pytest.mark.parametrize("script", ["mkfifo $RAFTOS_OUTPUT/odd", "seq 2000000 > $RAFTOS_OUTPUT/'odd\n'"])
def test_output_that_cannot_be_stored_fails_the_task(node, script):
    write({"job.sh": script})
    with node.client() as client:
        done = client.jobs.run("job.sh")
    assert done.exit_code == 125
    assert "odd" in done.reason
    assert "failed for" not in done.reason


@nightly
@pytest.mark.parametrize(
    ("items", "options", "code", "printed"),
    [
        ("123", "--merge sum", 0, "6\n"),
        ("12", "--merge object", 0, '{"1":1,"2":2}\n'),
        ("717", "--agree", 0, "7\n"),
        ("123", "--agree", 1, ""),
        ("1x2", "--need most", 0, "[1,2]\n"),
        ("1x", "--merge list", 1, ""),
        ("1s", "--need 1", 0, "[1]\n"),
    ],
)
def test_fan_out(node, items, options, code, printed):
    write({"job.sh": "case $1 in x) exit 1;; s) sleep 999;; *) echo $1 > $RAFTOS_RESULT;; esac"})
    ran = each(node, items, *options.split(), "--", "{}")
    assert ran.exit_code == code, ran.stderr
    assert ran.stdout == printed, ran.stderr
    with node.client() as client:
        wait_until("the rest is cancelled", lambda: not list(client.tasks.list(state="running")))


@nightly
def test_changed_staged_script_is_not_run_and_is_replaced(node):
    write({"job.sh": "echo mine"})
    with node.client() as client:
        spec = client.jobs.stage("job.sh")
        client.files.put(f"/.jobs/admin/staged/{hashlib.sha256(b'echo mine').hexdigest()}", b"echo other")
        done = client.tasks.wait(client.tasks.submit(spec.argv, access="user").id)
    assert done.exit_code == 125
    assert "job.sh was changed" in done.reason
    assert node.cli("run", "job.sh").stdout == "mine\n"


@nightly
def test_unchanged_files_are_refreshed_without_an_upload(node, monkeypatch):
    write({"job.sh": "", "data": "unchanged"})
    with node.client() as client:
        client.jobs.stage("job.sh", inputs=["data"])
        sent = []
        monkeypatch.setattr(store, "DAY_MS", 0)
        staged = client.jobs.stage("job.sh", inputs=["data"], progress=lambda *n: sent.append(n)).argv[1]
        assert (sent, client.files.version(staged)) == ([], 2)
        assert "/pinned-" in client.jobs.stage("job.sh", expires=False).argv[1]


@nightly
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to run tasks as another user")
@pytest.mark.parametrize(("tls", "uid_base", "policy"), [("", 0, ()), ("1", 200_000, ("--policy", "jobs"))])
def test_user_runs_jobs_and_flows_on_an_isolated_node(tmp_path, monkeypatch, tls, uid_base, policy):
    monkeypatch.setenv("RAFTOS_DEV_TLS", tls)
    write({"job.sh": f"id -u; echo $INDEX; {UPPER}", "a": "x"})
    with running_cluster(tmp_path, 1) as made:
        made.configure(made.members[0], task_user="nobody", task_uid_base=uid_base, task_env={"INDEX": "i"})
        made.start()
        made.settle()
        [grants] = [each.text for each in blocks(ROOT / "docs/howto/jobs.md", "sh") if "policy" in each.text]
        assert made.cli(*shlex.split(grants.replace("\\\n", ""))[1:]).exit_code == 0
        token = made.cli(
            "token", "create", "--role", "user", "--policy", "unrestricted", "--name", "ann", *policy
        ).stdout.strip()
        monkeypatch.setenv("RAFTOS_TOKEN", token)
        ran = made.cli("run", "job.sh", "a", "--input", "a", "--output-dir", "out")
        assert ran.exit_code == 0, ran.stderr
        assert read("out") == {"a": "X"}, ran.stderr
        assert made.cli("fs", "ls", "/.jobs/ann/runs").exit_code == 0
        [flow] = blocks(ROOT / "docs/howto/flows.md", "toml")
        write({"flow.toml": flow.text, "texts/a.txt": "a " * 99_999, "texts/b.txt": ""})
        run = made.cli("flow", "run", "flow.toml", "--detach").stdout.strip()
        resumed = made.cli("flow", "resume", run, "--output-dir", "flow")
        assert read("flow") == {"report/words.json": "[99999, 0]"}, resumed.stderr
    uid, index = ran.stdout.split()
    assert int(uid) >= max(uid_base, 1)
    assert index == "i"


@nightly
@pytest.mark.timeout(500)
def test_500_outputs_are_correct_while_a_node_is_killed(cluster):
    inputs = {f"in/{number}": f"text {number}" for number in range(500)}
    write({"job.sh": UPPER, **inputs})
    cluster.settle()
    with cluster.client() as client, ThreadPoolExecutor() as pool:
        running = pool.submit(each, cluster, inputs, "--input", "in", "--output-dir", "out", "--", "{}")
        wait_until("some have ended", lambda: len(list(client.tasks.list(state="succeeded"))) > 30, 120)
        cluster.kill(cluster.leader())
        ran = running.result()
    assert ran.exit_code == 0, ran.stderr
    assert read("out") == {str(number): f"TEXT {number}" for number in range(500)}


@nightly
def test_outputs_keep_modes_and_survive_those_that_cannot_be_stored(node):
    script = "echo > model.pkl; cd $RAFTOS_OUTPUT; mkdir -p ck a/empty; echo 1 > ck/w; chmod +x ck/w; "
    write({"job.sh": script + "ln -s ck latest; touch \"$(printf 'c\\rr')\" model.bin"})
    ran = node.cli("run", "job.sh", "--output-dir", "out", "--access", "none")
    assert ran.exit_code == 125, ran.stderr
    assert read("out") == {"ck/w": "1\n", "model.bin": ""}, ran.stderr
    assert [os.access(f"out/{name}", os.X_OK) for name in ("ck/w", "model.bin")] == [True, False]
    assert Path("out/a/empty").is_dir()
    assert all(text in ran.stderr for text in ("'latest'", "'c\\rr'", "'model.pkl'", "$RAFTOS_OUTPUT"))
    assert "raftos-job /" not in node.cli("task", "ls").stdout


@nightly
@pytest.mark.parametrize("command", ["run job.sh --count 2 --merge sum", "flow run flow.toml"])
def test_ctrl_c_prints_how_to_attach(node, command):
    write({"job.sh": "sleep 999", "flow.toml": '[steps.a]\nscript = "job.sh"'})
    with node.environment():
        argv = [Path(sys.executable).with_name("raftos"), *command.split()]
        process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    with process, node.client() as client:
        job = process.stderr.readline().split()[-1].rstrip(".")
        process.send_signal(signal.SIGINT)
        printed = process.stderr.read()
        (client.flows if "flow" in command else client.tasks).cancel(job)
    assert f"--attach {job}" in printed or f"flow resume {job}" in printed


@nightly
def test_trigger_and_service_run_in_a_project(node):
    main = "import sys, time; print(open('link').read(), flush=True); time.sleep(int(sys.argv[1]))"
    write({"p/pkg/__main__.py": main, "p/data": "from the project"})
    Path("p/link").symlink_to("data")
    assert (
        node.cli(
            *["trigger", "add", "t", "--cron", "@yearly", "--project", "p", "-m", "pkg", "--", "0"]
        ).exit_code
        == 0
    )
    write({"s.toml": '[service.s]\nproject = "p"\nmodule = "pkg"\nargs = [999]'})
    assert node.cli("apply", "-f", "s.toml").exit_code == 0
    with node.client() as client:
        task = client.tasks.wait(client.triggers.fire("t").id)
    assert node.cli("task", "logs", task.id).stdout == "from the project\n"
    wait_until("it runs", lambda: "from the project" in node.cli("service", "logs", "s").stdout, 60)
    ran = node.cli(*["service", "update", "s", "-m", "pkg", "--", "998"])
    assert ran.exit_code == 2
    assert "--project" in ran.stderr
    assert node.cli("service", "rm", "s").exit_code == 0
