"""Clients generated from `/openapi.json` by the commands of docs/howto/clients.md work without edits.

The guide's two programs run over TLS, through proxies that reset connections, while leaders are killed.
"""

import asyncio
import json
import os
import random
import shutil
import subprocess
import sys
import textwrap
from contextlib import suppress
from pathlib import Path

import pytest

from tests.cluster.harness.cutter import cutters
from tests.cluster.harness.shim import HOUR_S, shimmed_cluster
from tests.waiting import wait_until
from tools.markdown import ROOT, blocks

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

GENERATOR = "openapi-generator-cli==7.26.0"
GUIDE = ROOT / "docs" / "howto" / "clients.md"
EXAMPLES = ROOT / "docs" / "examples" / "clients"
DEBIAN_GO = Path("/usr/share/gocode")
PASSWORD = "correct horse battery"
RELEASES = [f"v{number}" for number in range(30)]


def shell(script, folder, **variables):
    done = subprocess.run(
        ["bash", "-ec", script], cwd=folder, env=os.environ | variables,
        capture_output=True, text=True, check=False, timeout=600,
    )  # fmt: skip
    assert done.returncode == 0, f"{script}\n{done.stdout[-2000:]}\n{done.stderr[-3000:]}"
    return done.stdout


def commands_of(word):
    """Return the guide's block with this word, as the commands that build and the one that runs."""
    [block] = [block for block in blocks(GUIDE, "sh") if word in block.text]
    build, _, last = block.text.rstrip().rpartition("\n")
    return build, last.partition(" | ")[2]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Three members with TLS, after a full stop of an hour."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAFTOS_DEV_TLS", "1")
        with shimmed_cluster(tmp_path_factory.mktemp("cluster")) as made:
            for member in made.members:
                made.of(member).set_clock_ahead(-HOUR_S)
            made.start()
            made.wait_registered()
            made.kill(*made.members)
            for member in made.members:
                made.of(member).heal()
            made.start()
            with made.client() as client:
                client.access.put_user("ada", "user", password=PASSWORD, policies=["unrestricted"])
            yield made


@pytest.fixture(scope="module")
def project(cluster, tmp_path_factory):
    """A copy of the examples, after the guide's first commands."""
    folder = tmp_path_factory.mktemp("go") / "src" / "example"
    shutil.copytree(EXAMPLES, folder)
    script = next(blocks(GUIDE, "sh")).text.replace("https://db1:4001", endpoints_of(cluster)[0])
    with cluster.environment():
        shell(script, folder, PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    return folder


def endpoints_of(cluster):
    return cluster.endpoints(cluster.leader())


def need(is_present, package):
    if not is_present and "CI" not in os.environ:
        pytest.skip(f"needs apt-get install {package}")


@pytest.fixture(scope="module")
def go(project):
    """The command that runs the Go program."""
    need(shutil.which("java"), "default-jre-headless")
    need(shutil.which("go"), "golang-go")
    need((DEBIAN_GO / "src/gopkg.in/validator.v2").exists(), "golang-gopkg-validator.v2-dev")
    shell(f"{sys.executable} -m venv ../../tools; ../../tools/bin/pip install --quiet {GENERATOR}", project)
    build, run = commands_of("go build")
    # The client's one dependency comes from Debian, so that no module proxy is needed.
    build = build.replace("go mod init example && go mod tidy\n", "")
    shutil.copy(Path(__file__).with_name("every_query.go"), project)
    top = project.parents[1]
    shell(
        f"{build}\ngo build every_query.go",
        project,
        PATH=f"{top}/tools/bin:{os.environ['PATH']}",
        GO111MODULE="off",
        GOPATH=f"{top}:{DEBIAN_GO}",
        GOCACHE=f"{top}/cache",
    )
    return run


@pytest.fixture(scope="module")
def typescript(project):
    """The command that runs the TypeScript program."""
    need(shutil.which("npm"), "npm")
    build, run = commands_of("npx tsc")
    shell(build, project)
    return run


def count_of(client):
    return sum(int(item.value) for item in client.kv.list("releases"))


def publish(cluster, command, project, endpoints, names):
    """Run a program, kill the leader three times while it works, and return what it printed."""
    variables = {"ENDPOINTS": " ".join(endpoints), "NAME": "ada", "PASSWORD": PASSWORD}
    with (
        cluster.client(timeout_s=30) as client,
        subprocess.Popen(
            ["bash", "-c", f"exec env {command}"], cwd=project, env=os.environ | variables,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        ) as program,
    ):  # fmt: skip
        try:
            before, third = count_of(client), len(names) // 3
            for start in range(0, len(names), third):
                leader = cluster.leader()
                with suppress(BrokenPipeError):
                    print(*names[start : start + third], sep="\n", file=program.stdin, flush=True)
                wait_until(
                    "the program is at work",
                    lambda least=before + start + 2: program.poll() is not None or count_of(client) >= least,
                    120,
                )
                assert program.poll() is None
                cluster.kill(leader)
                cluster.leader()
                cluster.start(leader)
            printed, _ = program.communicate(timeout=180)
        finally:
            program.kill()
    assert program.returncode == 0
    return printed.splitlines()


@pytest.mark.parametrize("language", ["go", "typescript"])
def test_example_applies_each_write_once_while_leaders_are_killed(cluster, project, language, request):
    command, names = request.getfixturevalue(language), [f"{language}-{name}" for name in RELEASES]

    async def run():
        async with cutters(cluster.members, random.Random(language)) as proxies:
            endpoints = [proxy.endpoint for proxy in proxies]
            printed = await asyncio.to_thread(publish, cluster, command, project, endpoints, names)
            assert sum(proxy.cuts for proxy in proxies) > 0
            return printed

    with cluster.client(timeout_s=30) as client:
        before = count_of(client)
        printed = asyncio.run(run())
        assert count_of(client) == before + len(names)
        assert printed == [f"releases {before + number + 1}" for number in range(len(names))]
        assert list(client.kv.list("lock/publish")) == []
        for name in names:
            assert client.files.stat(f"/releases/{name}").version == 1
            assert client.files.cat(f"/releases/{name}") == b"Release notes\n"
    leader = cluster.leader()
    messages = cluster.request(leader, "/v1/chat/history?room=releases&limit=1000").json["items"]
    assert [each["text"] for each in messages if each["text"] in names] == names
    tasks = cluster.request(leader, "/v1/tasks/submissions?limit=1000").json["items"]
    submitted = [each["command"].removeprefix("echo ") for each in tasks]
    assert sorted(name for name in submitted if name in names) == sorted(names)


def test_go_decodes_the_response_of_every_query_without_arguments(cluster, project, go):
    operations = [
        methods["get"]
        for path, methods in json.loads((project / "openapi.json").read_text())["paths"].items()
        if "get" in methods and "{" not in path
    ]
    names = [
        each["operationId"].title().replace("_", "")
        for each in operations
        if "application/json" in each["responses"]["200"]["content"]
    ]
    printed = shell(
        f"./every_query {' '.join(names)}",
        project,
        ENDPOINTS=endpoints_of(cluster)[0],
        TOKEN=cluster.dev.context().token,
        SSL_CERT_FILE="ca.pem",
    )
    errors = dict(line.split(" ", 1) for line in printed.splitlines())
    assert errors.keys() > {"Status", "KvList", "TasksList", "KvTxn", "Batch"}
    assert {name: error for name, error in errors.items() if error != "<nil>"} == {}


@pytest.mark.parametrize(("language", "indent"), [("go", "\t"), ("ts", "  ")])
def test_guide_quotes_the_examples(language, indent):
    [block] = blocks(GUIDE, language)
    assert textwrap.indent(block.text, indent) in (EXAMPLES / f"main.{language}").read_text()
