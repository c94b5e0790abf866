"""The CLI and the SDK on Windows Python, against a member on Linux."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.cluster.harness.daemons import running_cluster
from tests.portable.wine import CLI, Wine
from tests.trees import read, write

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(500)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("cluster"), 1) as made:
        made.start()
        yield made


@pytest.fixture(scope="module")
def windows(cluster, tmp_path_factory):
    with closing(Wine(tmp_path_factory.mktemp("wine"))) as wine:
        wine.install()
        wine.start()
        token = cluster.cli("token", "create", "--role", "admin").stdout
        wine.cli("login --token-file -", cluster.members[0].endpoint, stdin=token)
        yield wine


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_members_need_linux(windows):
    assert "only on Linux" in windows.cli("--help")
    assert "needs Linux" in windows.cli("dev start --detach", code=2)
    assert "needs Linux" in windows.python("-m", "raftos", "--config", "member.json", code=2)


def test_sdk(windows):
    windows.python(f"Z:{Path(__file__).with_name('sdk_session.py')}")
    assert windows.cli("kv get platform") == "win32\n"


def test_keys_locks_and_chat(windows):
    script = "kv put 鍵 value\nkv ls\nchat create room\nchat send room hello\nstatus\n"
    assert "鍵" in windows.cli("shell", stdin=script)
    assert "hello" in windows.cli("chat history room")
    windows.cli("lock acquire job -- cmd /c exit 7", code=7)


def test_sync_keeps_times_and_stored_modes(windows, cluster):
    write({"tree/sub/run": "a\nb\x1a"})
    Path("tree/sub/run").chmod(0o750)
    cluster.cli("fs", "sync", "tree", "/tree")
    windows.cli("fs sync --down /tree copy")
    assert Path("copy/sub/run").read_bytes() == b"a\nb\x1a"
    assert Path("copy/sub/run").stat().st_mtime_ns // 100 == Path("tree/sub/run").stat().st_mtime_ns // 100
    write({"copy/sub/run": "edited"})
    windows.cli("fs sync copy /tree")
    cluster.cli("fs", "sync", "--down", "/tree", "back")
    assert read("back") == {"sub/run": "edited"}
    assert Path("back/sub/run").stat().st_mode & 0o777 == 0o750


@pytest.mark.parametrize("command", ["get -r /names", "get /names/*", "sync --down /names"])
def test_unsafe_names_are_reported_and_the_others_arrive(windows, cluster, command):
    with cluster.client() as client:
        for name in ("..\\out.txt", "a:b", "nul", "GOOD", "good"):
            client.files.put(f"/names/{name}", name.encode())
    assert windows.cli(f"fs {command} target", code=1).count("skipped") == 4
    assert read(".") == {"target/GOOD": "GOOD"}


def test_sdk_over_tls(windows, tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTOS_DEV_TLS", "1")
    monkeypatch.setitem(windows.environment, "RAFTOS_HOME", f"Z:{tmp_path}/home")
    with running_cluster(tmp_path, 1) as secure:
        secure.start()
        assert secure.members[0].endpoint.startswith("https:")
        test_sdk(windows)


def test_tasks(windows, cluster):
    assert windows.cli("task submit --wait --cwd /usr -- pwd") == "/usr\n"
    assert windows.cli(f"exec {cluster.members[0].name} -- cat", stdin="piped\n") == "piped\n"


def test_exec_ends_while_its_input_is_open(windows, cluster):
    parent = "import subprocess as s, sys; s.Popen([sys.executable, *sys.argv[1:]], stdin=s.PIPE).wait(60)"
    assert windows.python("-c", parent, *CLI, "exec", cluster.members[0].name, "--", "echo", "ran") == "ran\n"


def test_jobs_and_flows(windows):
    write({"bin/job.sh": 'cp "$1" "$RAFTOS_OUTPUT"\r\n', "in/sub/a": "a"})
    windows.cli(r"run bin\job.sh --input in --output-dir out -- in\sub\a")
    write({"flow.toml": '[steps.copy]\nscript = "bin/job.sh"\ninputs = ["in"]\nargs = ["in/sub/a"]\n'})
    windows.cli("flow run flow.toml --output-dir out")
    assert read("out") == {"a": "a", "copy/a": "a"}


def test_services_and_triggers(windows):
    write({"bin/idle.sh": "exec sleep 300\n"})
    windows.cli(r"service run idle --wait --script bin\idle.sh")
    windows.cli("trigger add report --zone Europe/Berlin --cron", "30 2 * * *", "--", "date")
    listed = windows.cli("shell", stdin="service ls\ntrigger ls\n")
    assert {"idle", "report"} <= set(listed.split())


def test_ledger(windows):
    commands = (
        "wallet create key.pem",
        "account create mint --floor -9",
        "account create shop",
        "transfer mint shop 5",
        "export ledger.jsonl",
        "verify ledger.jsonl",
    )
    windows.cli("shell", stdin="".join(f"ledger {each}\n" for each in commands))
    assert "shop" in read(".")["ledger.jsonl"]


def test_backup_and_snapshot(windows, cluster):
    windows.cli("backup create target")
    assert cluster.cli("backup", "verify", "target").exit_code == 0
    windows.cli("snapshot save state")
    assert cluster.cli("snapshot", "inspect", "state").exit_code == 0


CLOSES_PIPE = """
import subprocess, sys
with subprocess.Popen([sys.executable, *sys.argv[1:]], stdout=subprocess.PIPE) as command:
    command.stdout.readline()
sys.exit(command.returncode)
"""


def test_closed_pipe_cancels_the_work(windows, cluster):
    submit = ("task", "submit", "--name", "ticks", "--wait", "--cancel-on-exit")
    ticks = ("sh", "-c", "while echo tick; do sleep 0.2; done")
    windows.python("-c", CLOSES_PIPE, *CLI, *submit, "--", *ticks, code=141)
    with cluster.client() as client:
        assert [each.state for each in client.tasks.list(name="ticks")] == ["cancelled"]
