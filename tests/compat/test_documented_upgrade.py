"""A busy cluster of the previous release is upgraded with the commands of docs/operations/upgrade.md."""

import json
import os
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from raftos import Client
from raftos.levels import LEVEL
from tests.compat.releases import CURRENT, PREVIOUS, ROOT, build
from tests.compat.stored_data import Api
from tests.waiting import wait_until
from tools import console
from tools.markdown import blocks

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

KEYS = 10_000
FILL = f"""
import asyncio, os
from raftos import AsyncClient
from raftos.state.domains.etcd import Branch, Put, Txn

async def main():
    async with AsyncClient(timeout_s=60) as client:
        for start in range(0, {KEYS}, 100):
            puts = tuple(Put(b"/%06d" % n, os.urandom(1024)) for n in range(start, start + 100))
            await client._core.command(Txn((Branch(success=puts),)), bytes)

asyncio.run(main())
"""
SHOP = """
import http.server, os

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()

http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""
SERVICES = ("shop", "outside", "only")


def follow(home, marker, member="", **variables):
    """Run the page's block that contains `marker`. A local cluster stands in for the hosts."""
    [text] = [each.text for each in blocks(ROOT / "docs/operations/upgrade.md", "sh") if marker in each.text]
    script = f"systemctl() {{ raftos dev restart {member[1:]} --timeout 120; }}\n{text}"
    environment = console.environment(home) | {"PATH": f"{CURRENT.bin}:{os.environ['PATH']}"} | variables
    command = ["bash", "-ec", script.replace("/mnt/backup", str(home / "backup"))]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=180, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def start_work(old, home, client):
    def cli(line, *command):
        old.cli(*line.split(), *command, home=home)

    old.run("python", "-c", FILL, home=home, timeout_s=300)
    cli("trigger add nightly --cron @daily -- false")
    cli("trigger fire nightly")
    checked = "--check http:/healthz --route shop.example"
    cli(f"service run shop --port http {checked} --wait --", sys.executable, "-c", SHOP)
    cli(f"service register outside {client.services.instances('shop')[0].endpoint} {checked}/outside")
    cli("service run only --singleton --wait -- sleep 600")
    for node in client.status().nodes:
        cli(f"task submit --node {node.name} --cpu 0.1 -- sleep 600")
    wait_until("the work runs", lambda: len(running(client)) == 6 and client.services.instances("outside"))


def running(client):
    return {(task.id, task.attempt) for task in client.tasks.list(state="running")}


@contextmanager
def watched(client):
    """Check discovery throughout, and keep short tasks starting and ending beside the long ones."""
    done = threading.Event()

    def discover():
        while not done.wait(0.05):
            assert [name for name in SERVICES if not client.services.instances(name)] == []

    with ThreadPoolExecutor() as pool:
        short = client.tasks.submit(["sleep", "1"], count=2_000, parallel=3, needs={"cpu": 100})
        discovering = pool.submit(discover)
        try:
            yield
        finally:
            done.set()
        discovering.result()
    client.tasks.cancel(short.id)
    client.tasks.wait(short.id)


def upgrade(home, client, *, is_held):
    before = client.status()
    follow(home, "backup create")
    variables = {"RAFTOS_HOLD_LEVEL": "true"} if is_held else {}
    for node in sorted(before.nodes, key=lambda node: (node.role == "agent", node.role == "leader")):
        follow(home, "systemctl restart", node.name, **variables)
        with Client([each.endpoint for each in before.nodes[::-1] if each.endpoint]) as mixed:
            assert (node.name in mixed.members.level().held_by) == (is_held and node.role != "agent")
    if is_held:
        assert client.status().level == before.level
        assert "held back by n1, n2, n3" in follow(home, "level enable")
    wait_until("the level is enabled", lambda: client.status().level == LEVEL, 120)


@pytest.mark.parametrize(("commit", "is_held"), [(PREVIOUS, False), (PREVIOUS, True)])
def test_no_task_restarts_and_no_service_goes_down(commit, is_held, tmp_path, home_in_memory):
    old, home = build(commit, tmp_path / "release"), home_in_memory
    try:
        old.cli("dev", "start", "--detach", home=home)
        old.cli("dev", "add", "--agent", home=home)
        with Client(timeout_s=60) as client:
            start_work(old, home, client)
            attempts = running(client)
            with watched(client):
                upgrade(home, client, is_held=is_held)
                # A new instance passes its check too. This also outlasts any lease from before the migration.
                client.services.scale("shop", 2)
                client.services.wait("shop", timeout_s=60)
                CURRENT.cli("task", "submit", "--wait", "--cpu", "0.1", "--", "sleep", "6", home=home)
            assert attempts < running(client)
            assert "TRIGGER_FAILED" in {each.alarm for each in client.status().alarms}
        for member in range(3):
            counted = Api(home, member).get("/v1/etcd/range?key=/&range_end=0&count_only=true")
            assert str(KEYS) in re.findall(r'"count": (\d+)', json.dumps(json.loads(counted)))
    finally:
        CURRENT.cli("dev", "stop", home=home, check=False)
