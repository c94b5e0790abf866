"""Power cuts on ext4 and XFS, in a cluster that is installed as the manual says. No host gets any repair.

`TEST_RELEASE=COMMIT` runs them on a released commit, with its manual.
"""

import os
import re
import threading
import zipfile
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.cluster.harness.agents import needs_root
from tests.compat.releases import CURRENT, build
from tests.deploy.power_hosts import cut_power, lab
from tests.deploy.recipe import recipe_blocks, upgrade_of_one_host
from tests.network.namespaces import made_in
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1200), needs_root]
ROOT = "export RAFTOS_SEEDS=db1,db2,db3 RAFTOS_SECRET_FILE=/etc/raftos/secret\n"
ANN = "mkdir -p /srv/ann; cd /srv/ann; export HOME=/srv/ann\n"
WRITER = """
import os, sys, time, raftos
from raftos.errors import RaftosError
with raftos.Client() as client, open(sys.argv[1], "a", buffering=1) as acknowledged:
    while True:
        try:
            name = os.urandom(8).hex()
            client.kv.put(f"ann/{name}", name)
            client.files.put(f"/home/ann/load/{name}", name.encode() * 100)
            print(name, file=acknowledged)
        except RaftosError:
            pass
        time.sleep(0.1)
"""
READER = """
import sys, raftos
with raftos.Client(timeout_s=60) as client:
    for name in open(sys.argv[1]).read().split():
        assert client.kv.get(f"ann/{name}").value == name.encode(), name
        assert client.files.cat(f"/home/ann/load/{name}") == name.encode() * 100, name
"""
SERVICE = "cd $RAFTOS_VOLUME_DATA; echo boot >>boots; /bin/sync boots .; exec sleep 3000"


class Site:
    """Three hosts, and the desk at which Ann works."""

    def __init__(self, folder, release, switch, hosts):
        self.folder, self.release, self.switch = folder, release, switch
        *self.hosts, self.desk = hosts
        self.db1 = self.hosts[0]
        self.blocks = recipe_blocks("install.md", "Three hosts with systemd", release.source)

    def everywhere(self, script):
        for host in self.hosts:
            host.run(script)

    def offline(self, block):
        """Replace pip by a copy of the program, which is no more durable than pip's files."""
        return re.sub(
            r"(?m)^.*pip install.*", f"install -D {self.release.bin}/raftos /opt/raftos/bin/raftos", block
        )

    def install(self):
        """Follow steps 1 to 5, and yield after each whether the agents should run."""
        packages, secret, members, check, agents, defaults, user, job, result, *_ = self.blocks
        self.desk.run(self.offline(packages) + "sync")
        self.everywhere(self.offline(packages))
        yield False
        self.db1.run(secret)
        for host in self.hosts[1:]:
            host.run('. "$OWN/remote"')
        yield False
        self.everywhere(members)
        yield False
        self.db1.run(check)
        self.everywhere(ROOT + agents)
        yield True
        self.db1.run(ROOT + defaults + user)
        yield True
        assert result in self.desk.run(ANN + job)
        yield True

    def wait_until_healthy(self):
        alive = """raftos node ls | grep -- -agent | grep -c alive"""
        self.db1.run(f"{ROOT}until raftos status --check-members && [ $({alive}) = 3 ]; do sleep 1; done")


@pytest.fixture(params=["ext4", "xfs"])
def site(request, tmp_path):
    commit = os.environ.get("TEST_RELEASE")
    release = build(commit, tmp_path / "release") if commit else CURRENT
    with lab(tmp_path, ["db1", "db2", "db3", "desk"], request.param, release.source) as (switch, hosts):
        yield Site(tmp_path, release, switch, hosts)


def test_cut_after_each_step_of_the_installation(site):
    def cut():
        cut_power(*site.hosts, site.desk)
        site.wait_until_healthy()

    for has_agents in site.install():
        cut() if has_agents else cut_power(*site.hosts)
    result, backup, stop, restore, read, content = site.blocks[8:14]
    site.db1.run(ROOT + backup)
    cut()
    site.desk.run(ANN + "raftos fs rm /home/ann/total.py")
    site.everywhere(stop)
    site.everywhere(restore)
    assert content in site.db1.run(ROOT + read)
    cut()
    site.everywhere(ROOT + site.offline(upgrade_of_one_host()))
    site.everywhere("rm /etc/raftos/agent-token")  # Only new hosts need it.
    cut()
    assert content in site.desk.run(ANN + "raftos fs cat /home/ann/total.py")
    assert result in site.desk.run(ANN + "echo 'print(5050)' >again.py; raftos run again.py")


class Wheels(SimpleHTTPRequestHandler):
    """Serves libraries. While `server.stalls` is set, a node's download of `late` does not end."""

    def do_GET(self):
        if "late" in self.path and self.server.stalls.is_set() and self.client_address[0] != self.server.desk:
            self.server.has_stalled.set()
            wait_until("the power is cut", lambda: not self.server.stalls.is_set(), 300)
        else:
            super().do_GET()


@contextmanager
def wheel_server(site):
    address, handler = site.switch.address("desk"), partial(Wheels, directory=site.folder)
    with made_in(
        site.switch.namespace("desk"), lambda: ThreadingHTTPServer((address, 80), handler)
    ) as server:
        server.desk, server.stalls, server.has_stalled = address, threading.Event(), threading.Event()
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server
        finally:
            server.stalls.clear()
            server.shutdown()


def job_with(site, *libraries):
    """Write the libraries and a script that needs them, and return the command that runs it on db1."""
    for name in libraries:
        with zipfile.ZipFile(site.folder / f"{name}-1-py3-none-any.whl", "w") as wheel:
            for path, text in {
                f"{name}.py": "ANSWER = 42\n",
                f"{name}-1.dist-info/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n",
                f"{name}-1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
                f"{name}-1.dist-info/RECORD": "",
            }.items():
                wheel.writestr(zipfile.ZipInfo(path), text)
    needs = [f"{name} @ http://desk/{name}-1-py3-none-any.whl" for name in libraries]
    checks = "".join(f"import {name}; assert {name}.ANSWER == 42\n" for name in libraries)
    script = site.folder / f"job-{'-'.join(libraries)}.py"
    script.write_text(f"# /// script\n# dependencies = {needs}\n# ///\n{checks}")
    # uv's cache on the desk is not raftos's to repair.
    return f"{ANN}UV_NO_CACHE=1 raftos run --cpu 0.1 --node db1-agent {script}"


def test_cuts_under_load(site):
    desk, db1, acknowledged = site.desk, site.db1, site.folder / "acknowledged"
    list(site.install())
    site.everywhere("sync")
    site.wait_until_healthy()
    db1.run(f"{ROOT}raftos service run db --cpu 0.1 --volume data --node db1-agent -- sh -c '{SERVICE}'")
    desk.run(f"{ANN}mkdir tree; for n in $(seq 60); do echo $n >tree/$n; done")
    desk.run(f"{ANN}raftos fs put -r tree /home/ann/tree")
    for name, text in (("writer", WRITER), ("reader", READER), ("acknowledged", "")):
        (site.folder / name).write_text(text)
    python = site.release.bin / "python"

    def wait_for_service(boots):
        count = "cat /var/lib/raftos-task-homes/volumes/*/data/boots | wc -l"
        db1.run(f"until [ $({count}) -ge {boots} ]; do sleep 1; done 2>/dev/null")

    def wait_for_writes():
        before = acknowledged.stat().st_size
        wait_until("writes are acknowledged", lambda: acknowledged.stat().st_size > before + 100, 120)

    wait_for_service(1)
    desk.run(
        f"{ANN}trap '' HUP; setsid {python} $LAB/writer {acknowledged} </dev/null >$OWN/writer.log 2>&1 &"
    )
    with wheel_server(site) as wheels:
        # One host, in the middle of an installation.
        wheels.stalls.set()
        desk.run(job_with(site, "early", "late").replace("raftos run", "raftos run --detach"))
        assert wheels.has_stalled.wait(120)
        db1.run("until find /var/lib/raftos-task-homes -name early.py | grep -q archive; do sleep 0.2; done")
        wait_for_writes()
        cut_power(db1)
        wheels.stalls.clear()
        site.wait_until_healthy()
        desk.run(job_with(site, "early"))
        desk.run(job_with(site, "early", "late"))
        wait_for_service(2)

        # All of them, just after an installation and downloads.
        wait_for_writes()
        desk.run(f"{ANN}mkdir -p copy/tree; echo old | tee one >copy/tree/1; sync")
        desk.run(job_with(site, "fresh"))
        desk.run(f"{ANN}raftos fs get /home/ann/tree/7 one; raftos fs get -r /home/ann/tree copy/")
        cut_power(*site.hosts, desk)
        site.wait_until_healthy()
        desk.run(job_with(site, "fresh"))
        desk.run(job_with(site, "early", "fresh"))
    desk.run(f"{ANN}cmp one tree/7; diff -r tree copy/tree; {python} $LAB/reader {acknowledged}")
    wait_for_service(3)
    db1.run(ROOT + "raftos fs fsck --deep")
