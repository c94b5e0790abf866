"""docs/examples/shop with PostgreSQL, Redis, Django, Celery and HAProxy, run by an ordinary user."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.cluster.harness.agents import isolated_agent, needs_root, new_token
from tests.cluster.harness.gateway import environment, fetch, gateway, needs
from tests.ports import free_port
from tests.waiting import wait_until
from tools.markdown import ROOT, blocks

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(1200),
    needs_root,
    needs("pg_config", "redis-server", "haproxy"),
]
MIGRATION = """
from django.db import migrations

class Migration(migrations.Migration):
    dependencies = [("orders", "0001_initial")]
    operations = [migrations.RunSQL("ALTER TABLE orders_order ADD COLUMN note text")]
"""


class Shop:
    """A copy of the example with local addresses, and the commands of its owner."""

    def __init__(self, cluster, folder):
        self.folder, self.sql_port, self.redis_port = folder, free_port(), free_port()
        shutil.copytree(ROOT / "docs/examples/shop", folder)
        self.edit("postgres.service.raftos", "127.0.0.1")
        self.edit("redis.service.raftos", "127.0.0.1")
        self.edit("5432", str(self.sql_port))
        self.edit("6379", str(self.redis_port))
        assert cluster.cli("policy", "set", "shop", "--write", "secret:shop/").exit_code == 0
        assert cluster.cli("user", "put", "owner", "--role", "user", stdin=b"a long password").exit_code == 0
        for policy in ("shop", "unrestricted"):
            assert cluster.cli("policy", "attach", policy, "user:owner").exit_code == 0
        with cluster.client() as client:
            token = client.access.login("owner", "a long password").token
        endpoints = ",".join(member.endpoint for member in cluster.members)
        self.variables = environment(cluster, RAFTOS_TOKEN=token, RAFTOS_ENDPOINTS=endpoints)

    def edit(self, old, new, name="shop.toml"):
        text = (self.folder / name).read_text()
        assert old in text
        (self.folder / name).write_text(text.replace(old, new))

    def run(self, script, code=0):
        done = subprocess.run(
            ["sh", "-ec", script],
            cwd=self.folder,
            env=self.variables,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr * bool(code)

    def follow(self, word):
        pages = (ROOT / "docs/howto" / name for name in ("service-examples.md", "volumes.md"))
        [text] = [each.text for page in pages for each in blocks(page, "sh") if word in each.text]
        return self.run(text)

    def sql(self, query):
        database = f"postgresql://shop@127.0.0.1:{self.sql_port}/postgres"
        return self.run(
            f'PGPASSWORD=$(raftos secret get shop/database) psql -At {database} -c "{query}"'
        ).strip()

    def redis(self, command):
        return self.run(
            f"REDISCLI_AUTH=$(raftos secret get shop/redis) redis-cli -p {self.redis_port} {command}"
        ).strip()


@contextmanager
def orders(port):
    """Places orders and reads the site during the block. Yields the accepted ids and the failures."""
    accepted, failures, done = [], [], threading.Event()

    def send():
        while not done.wait(0.2):
            is_order = len(statuses) % 4 == 0
            try:
                status, body = fetch(port, "/orders", "shop.test", b"{}" if is_order else None)
            except OSError as error:
                status, body = None, repr(error)
            statuses.append(status)
            if status != 200:
                failures.append((status, body[:200]))
            elif is_order:
                accepted.append(json.loads(body)["id"])

    statuses, thread = [], threading.Thread(target=send)
    thread.start()
    try:
        yield accepted, failures
    finally:
        done.set()
        thread.join()


@pytest.fixture
def public():
    """A directory with uv that tasks can reach."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        subprocess.run(
            [sys.executable, "-m", "pip", "install", "--quiet", f"--target={name}", "uv"], check=True
        )
        yield Path(name)


def test_shop_survives_updates_and_restarts(cluster, tmp_path, public, monkeypatch):
    monkeypatch.setenv("PATH", f"{public}/bin:{os.environ['PATH']}")
    task_env = {
        name: value
        for name, value in os.environ.items()
        if name.startswith(("UV_INDEX", "UV_DEFAULT_INDEX")) or name.upper().endswith("_PROXY")
    }
    task_env["PATH"] = f"{public}/bin:/usr/bin:/bin"
    settings = {"RAFTOS_TASK_ENV": json.dumps(task_env), "RAFTOS_TASK_ADDRESS": "127.0.0.1"}
    shop = Shop(cluster, tmp_path / "shop")
    with ExitStack() as stack:
        agent = stack.enter_context(isolated_agent(cluster, tmp_path / "agent", **settings))
        shop.follow("raftos apply -f shop.toml")
        port = stack.enter_context(gateway(cluster, RAFTOS_TOKEN=new_token(cluster, "gateway", "viewer")))
        wait_until("the site responds", lambda: fetch(port, "/orders", "shop.test")[0] == 200)

        with orders(port) as (accepted, failures):
            update_ten_times(cluster, shop)
        assert failures == []
        shipped = "SELECT count(*) FROM orders_order WHERE shipped"
        wait_until("every job has finished", lambda: int(shop.sql(shipped)) == len(accepted), 60)
        assert len(accepted) > 50
        assert shop.sql("SELECT count(note) FROM orders_order") == "0"

        shop.redis("set kept yes")
        shop.sql("CREATE UNLOGGED TABLE scratch AS SELECT 1 AS one")
        with orders(port) as (more, _):  # Requests fail while a database is stopped.
            shop.edit('volume = "', 'memory = "1GiB"\nvolume = "')
            shop.run("raftos apply -f shop.toml --wait")
            stack.enter_context(restarted(agent))
            shop.run("raftos service restart postgres --wait")
        stored = set(map(int, shop.sql("SELECT id FROM orders_order").split()))
        assert stored >= {*accepted, *more}
        assert shop.redis("get kept") == "yes"
        assert shop.sql("SELECT one FROM scratch") == "1"
        log = shop.run("raftos service logs --previous postgres 2>&1")
        assert log.count("database system was shut down at") == 3
        assert "recovery" not in log

        shop.follow("trigger fire dump")
        assert "orders_order" in shop.run("pg_restore --list shop.dump")
        shop.run("for name in site worker redis postgres; do raftos service rm $name; done")


def update_ten_times(cluster, shop):
    for number in range(1, 11):
        if number == 3:
            (shop.folder / "orders/migrations/0002_note.py").write_text(MIGRATION)
        if number == 5:
            shop.edit("import time\n", "import time\nimport missing\n", "orders/tasks.py")
            assert shop.run("raftos apply -f shop.toml --wait", code=1).count("rolled back") == 2
            shop.edit("import missing\n", "", "orders/tasks.py")
            continue
        if number == 7:
            shop.run("openssl rand -hex 16 | raftos secret set shop/signing-key")
            assert "shop/signing-key changed" in shop.run("raftos service show site")
            shop.run("raftos service restart worker; raftos service restart site --wait")
            continue
        with (shop.folder / "orders/views.py").open("a") as file:
            file.write(f"# Update {number}\n")
        if number == 9:
            shop.run("raftos apply -f shop.toml")
            cluster.kill(leader := cluster.leader())
            cluster.start(leader)
        shop.run("raftos apply -f shop.toml --wait")
    assert "changed" not in shop.run("raftos service show worker")


@contextmanager
def restarted(agent):
    agent.terminate()
    agent.wait(30)
    with subprocess.Popen(agent.args, env=agent.variables) as process:
        try:
            yield
        finally:
            process.terminate()
