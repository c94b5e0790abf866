"""The manual's Snakemake recipe, beside another user's long queue and while the leader is killed."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from random import Random

import pytest

from raftos import AsyncClient, Client
from tests.compat.releases import CURRENT, ROOT
from tests.install.conda import shell
from tests.waiting import wait_until
from tools.markdown import blocks

pytestmark = pytest.mark.timeout(1_500)
PACKAGES = "snakemake snakemake-executor-plugin-cluster-generic"
JOBS, QUEUED = 100, 10_000
SNAKEFILE = """
rule all:
    input: expand("out/{n}", n=range(config["jobs"]))

rule work:
    output: "out/{n}"
    threads: lambda wildcards: 2 if int(wildcards.n) % 10 == 0 else 1
    resources: mem_mb=lambda wildcards: 400 + 7 * int(wildcards.n)
    shell: "echo {wildcards.n} >> starts; sleep {config[seconds]}; echo $RAFTOS_TASK_ATTEMPT > {output}"
"""


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    directory = tmp_path_factory.mktemp("snakemake")
    shell(
        f"{sys.executable} -m venv . && bin/pip install -q {PACKAGES}",
        directory,
    )
    return directory / "bin/snakemake"


@pytest.fixture
def client(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("PATH", str(CURRENT.bin), prepend=os.pathsep)
    [recipe] = [
        each
        for each in blocks(ROOT / "docs/howto/make-and-snakemake.md", "sh")
        if "cluster-generic" in each.text
    ]
    shell(recipe.text, tmp_path)
    (tmp_path / "Snakefile").write_text(SNAKEFILE)
    (tmp_path / "starts").touch()
    try:
        CURRENT.cli("dev", "start", "--detach", home=tmp_path / "home")
        with Client(timeout_s=60) as connected:
            yield connected
    finally:
        CURRENT.cli("dev", "stop", home=tmp_path / "home", check=False)


@contextmanager
def snakemake(program, directory, jobs, seconds, *more):
    command = [program, *more, "--profile", "profile", "--config", f"jobs={jobs}", f"seconds={seconds}"]
    with subprocess.Popen(command, cwd=directory) as process:
        try:
            yield process
        finally:
            process.kill()


def starts(directory):
    return sorted(map(int, (directory / "starts").read_text().split()))


async def fill_queue(token):
    random = Random(0)
    async with AsyncClient(token=token, timeout_s=60) as other:
        for _ in range(QUEUED // 200):
            sizes = [(random.randint(6, 10) / 10, random.randint(10**7, 10**9)) for _ in range(200)]
            await asyncio.gather(
                *(other.tasks.submit(["sleep", "2"], cpu=cpu, memory=memory) for cpu, memory in sizes)
            )


def test_each_job_runs_once(program, client, tmp_path):
    asyncio.run(fill_queue(client.access.create_token("admin", name="other").token))
    with snakemake(program, tmp_path, JOBS, 0) as process:
        wait_until("30 jobs have started", lambda: len(starts(tmp_path)) >= 30 or process.poll(), 600)
        before = client.status()
        for action in ("kill", "restart"):
            CURRENT.cli("dev", action, before.leader.removeprefix("n"), home=tmp_path / "home")
        assert process.wait(900) == 0
    assert client.status().term > before.term
    assert starts(tmp_path) == list(range(JOBS))
    assert [each.read_text() for each in tmp_path.glob("out/*")] == ["1\n"] * JOBS
    others = list(client.tasks.list(owner="other"))
    assert {each.attempt for each in others} == {0, 1}


def test_interrupt_cancels_the_tasks(program, client, tmp_path):
    with snakemake(program, tmp_path, 8, 600, "--seconds-between-status-checks=60") as process:
        wait_until("all are submitted", lambda: len(list(client.tasks.list())) == 8 and starts(tmp_path), 120)
        time.sleep(2)  # Snakemake has yet to record the last id.
        process.send_signal(signal.SIGINT)
        process.wait(120)
    wait_until("all are cancelled", lambda: {each.state for each in client.tasks.list()} == {"cancelled"}, 60)
