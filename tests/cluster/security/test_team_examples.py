"""The first example of each how-to works for a user of docs/howto/team.md, with grants for its names."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.cluster.harness.agents import needs_root
from tests.cluster.harness.gateway import RAFTOS, fetch, needs, server
from tests.cluster.security.team_howto import Team, first_line
from tests.ports import free_port
from tests.waiting import wait_until
from tools.markdown import ROOT, blocks, first_block

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300), needs_root, needs("tmux", "haproxy")]
PAGES = {page.stem: page for page in sorted((ROOT / "docs/howto").glob("*.md"))}
NOT_RUN = {
    "team": "the fixture runs it",
    "gateway": "it has its own test",
    "queue": "it has its own test",
    "replicated": "it has its own test",
    "make-and-snakemake": "it has no example",
    "containers": "only for admins",
    "discovery": "DNS has no users",
    "resilience": "it needs a dev cluster",
    "etcd": "it starts a cluster",
    "bundled-jobs": "its example needs libraries from the package index",
    **dict.fromkeys(("clients", "dask", "mount", "s3", "python"), "it needs other programs or libraries"),
}
SECTIONS = ["chat#Follow", "kv#Watch", "discovery#Regions", "discovery#Mutual"]
GRANTS = {
    "apply": "service:shop trigger:stock",
    "chat": "chat:general",
    "chat#Follow": "chat:general",
    "discovery#Regions": "service:web service:billing",
    "discovery#Mutual": "service:api",
    "files": "files:/docs",
    "kv": "kv:config/",
    "kv#Watch": "kv:config/ kv:app.yaml",
    "ledger": "ledger:lab ledger:shop",
    "locks": "kv:lock/backup",
    "queue": "kv:emails",
    "replicated": "kv:seats",
    "secrets": "secret:db/ secret:tls/",
    "service-examples": "service:shop",
    "services": "service:web",
    "triggers": "trigger:report",
    "undo": "files:/www",
    "volumes": "service:counter",
}
BEFORE = {
    "chat#Follow": "raftos chat create general || true",
    "flows": "mkdir -p texts; echo a b > texts/a.txt",
    "jobs": "mkdir -p in; echo a > in/a",
    "secrets": "echo key > server.key",
    "undo": "echo a | raftos fs put - /www/a; sleep 2; before=$(date -Is); sleep 1; raftos fs rm /www/a",
}
EDITS = {
    r"^(raftos (chat follow|kv watch|logs -f|events -f).*)": r"timeout 5 \1 || test $? = 124",
    r"^raftos dashboard$": "timeout 5 raftos dashboard --print | grep http",
    r"^(raftos session open .*)": r"id=$(\1)",
    r"^raftos session attach 812": "raftos session exec 812 -- true",
    r"--at 10m": "--at $before",
    r"\b812\b": "$id",
    r"^raftos (ledger (account create|transfer) mint)": r"RAFTOS_HOME=../db1/home raftos \1",
}
"""For commands that never end, or need a browser, a terminal or an admin."""


@pytest.fixture(scope="module")
def team(tmp_path_factory):
    with ExitStack() as stack:
        yield Team(tmp_path_factory.mktemp("team"), stack)


def grant(team, name):
    grants = " ".join(f"--write {each}" for each in GRANTS.get(name, "").split())
    more = " --policy unrestricted" * (name == "discovery#Mutual")  # For `service call`.
    team.admin.ok(f"raftos policy set example --write tasks {grants}")
    team.admin.ok(f"raftos user put bob --role user --keep --policy personal --policy example{more}")


@pytest.fixture
def bob(team):
    yield team.bob
    for name in team.bob.ok("raftos service ls -o name").split():
        if not name.startswith("ann--"):
            team.bob.ok(f"raftos service rm {name}")


@pytest.mark.parametrize("name", [name for name in PAGES if name not in NOT_RUN] + SECTIONS)
def test_first_example(team, bob, name):
    grant(team, name)
    shutil.copy(ROOT / "docs/examples/web_service.py", bob.folder)
    (bob.folder / "flow.toml").write_text(next(blocks(PAGES["flows"], "toml")).text)
    stem, _, heading = name.partition("#")
    block = first_block(PAGES[stem], heading, "sh", "console")
    script = block.text if block.language == "sh" else "\n".join(re.findall(r"(?m)^\$ (.*)", block.text))
    for pattern, replacement in EDITS.items():
        script = re.sub(pattern, replacement, script, flags=re.MULTILINE)
    done = subprocess.run(
        ["sh", "-exc", f"{BEFORE.get(name, '')}\n{script}"],
        env=bob.environment | {"PATH": f"{RAFTOS.parent}:{os.environ['PATH']}"},
        cwd=bob.folder, input="value\n", capture_output=True, text=True, check=False, timeout=120,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr


def run_python_example(team, bob, name):
    grant(team, name)
    (bob.folder / "example.py").write_text(next(blocks(PAGES[name], "python")).text)
    return subprocess.check_output(
        [sys.executable, "example.py"], env=bob.environment, cwd=bob.folder, text=True, timeout=120
    )


def test_replicated_example(team, bob):
    assert run_python_example(team, bob, "replicated").split() == ["True", "False", "ada"]


def test_queue_example(team, bob):
    assert run_python_example(team, bob, "queue") == "{'to': 'ada'} 1 1\n"


def test_gateway_warns_unless_it_has_the_documented_token(team, bob, capfd):
    program = "sh -c 'exec python3 -m http.server $PORT'"
    bob.ok(f"raftos service run bob--web --port http --route web.test --wait -- {program}")
    [lines] = [
        each.text.splitlines() for each in blocks(PAGES["gateway"], "sh") if "--policy gateway" in each.text
    ]
    *_, documented = map(team.admin.ok, lines)
    for token, status in (
        (team.admin.ok("raftos token create --role viewer --policy personal"), 404),
        (documented, 200),
    ):
        port, variables = free_port(), bob.environment | {"RAFTOS_TOKEN": token}
        with server(port, RAFTOS, "gateway", "run", "--listen", f"127.0.0.1:{port}", env=variables):
            assert fetch(port)[0] == status
        assert ("--read service:" in capfd.readouterr().err) == (status == 404)


def test_owner_sees_the_resource_use_of_a_service(team):
    assert "MEMORY" in team.ann.ok("raftos service show ann--db")


def test_temporary_files_are_private(team):
    ann, script = team.ann, "mktemp; chmod 644 $TMPDIR/*; exec sleep 100"
    (ann.folder / "temporary.sh").write_text(script)
    job = team.clients[ann].jobs.submit(ann.folder / "temporary.sh").id
    file = Path(first_line(team.clients[ann], job))
    assert file.parent.stat().st_mode & 0o777 == 0o700
    assert len(str(file.parent)) < 60
    assert "denied" in team.bob.run(f"raftos task submit --wait -- cat {file}").stderr
    ann.ok(f"raftos task cancel {job}")
    wait_until("the directory is removed", lambda: not file.parent.exists(), 60)
    assert ann.ok(f"raftos session exec {team.names['session']} -- printenv TMPDIR").endswith(".tmp")
    assert "task_private_tmp" not in team.admin.run("raftos doctor").stdout
