"""Deploys of an edited shop under gunicorn."""

import http.client
import itertools
import json
import os
import signal
import socket
import subprocess
from contextlib import ExitStack, closing

import pytest

from raftos.testing import Cluster
from tests.cluster.replicated.faults import LIMIT_S, running_module, stop
from tests.compat.releases import CURRENT
from tests.unit.replicated.shop import ACCEPTED, BOTH_VERSIONS, ONLY_VERSION_2, REJECTED, SOURCE, edited, load
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

APPLICATION = """
import json

shop = raftos.Client().replicated.open("shop", Shop)

def app(environ, start_response):
    payee = environ["PATH_INFO"][1:]
    try:
        result = shop.pay("ada", payee, 1, "a long memo" * 100) if payee else shop.report()
    except Exception as error:
        result = type(error).__name__
    start_response("200 OK", [])
    return [json.dumps(result).encode()]
"""


class Site:
    """Servers that share one listening socket."""

    def __init__(self, stack, folder, libraries):
        self._stack = stack
        self._folders = (folder / str(number) for number in itertools.count())
        self._libraries = libraries
        self._listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.log = folder / "log"
        self.replicated = stack.enter_context(Cluster()).client(timeout_s=LIMIT_S).replicated

    def deploy(self, source, *options, helpers=""):
        folder = next(self._folders)
        folder.mkdir()
        (folder / "shop.py").write_text(source + APPLICATION)
        (folder / "helpers.py").write_text(helpers)
        self.log = folder / "log"
        descriptor = self._listener.fileno()
        server = running_module(
            "gunicorn", "--workers=2", f"--bind=fd://{descriptor}", f"--chdir={folder}", *options, "shop:app",
            pass_fds=[descriptor], env=os.environ | {"PYTHONPATH": str(self._libraries)},
            stderr=self._stack.enter_context(self.log.open("w")),
        )  # fmt: skip
        return self._stack.enter_context(server)

    def request(self, payee=""):
        with closing(
            http.client.HTTPConnection(*self._listener.getsockname(), timeout=LIMIT_S)
        ) as connection:
            connection.request("POST", f"/{payee}")
            return json.load(connection.getresponse())


@pytest.fixture
def site(tmp_path, libraries):
    with ExitStack() as stack:
        yield Site(stack, tmp_path, libraries)


def report(payments):
    return {"paid": payments, "ada": -payments, "bob": payments}


def test_bad_deploys_are_rejected_and_the_rollback_has_every_call(site):
    server = site.deploy(SOURCE)
    for _ in range(500):
        payments = site.request("bob")
    assert payments == 500
    for source in REJECTED.values():
        assert site.request("nobody") == "KeyError"
        rolling = site.deploy(source)
        while rolling.poll() is None:
            payments += 1
            assert site.request("bob") == payments
        assert "Conflict: Shop has other code" in site.log.read_text()

        os.killpg(server.pid, signal.SIGKILL)
        assert site.deploy(source, "--preload").wait(LIMIT_S) != 0
        assert "Conflict: Shop has other code" in site.log.read_text()
        server = site.deploy(SOURCE)
        assert site.request() == report(payments)


def test_allowed_edits_need_nothing(site, tmp_path):
    for payments, source in enumerate([SOURCE, *ACCEPTED.values(), ONLY_VERSION_2], 1):
        if source is ONLY_VERSION_2:
            site.replicated.upgrade(site.replicated.open("shop", load(tmp_path, BOTH_VERSIONS)))
        server = site.deploy(source, "--preload")
        assert site.request("bob") == payments
        stop(server)
        assert site.replicated.list()[0].protection == "conflict"


def test_broken_helper_is_undone_by_the_guides_steps(site):
    source = "import helpers" + edited("[dst] += cents", "[dst] += helpers.net(cents)")
    server = site.deploy(source, helpers="def net(cents): return cents")
    for _ in range(40):
        site.request("bob")
    stop(server)
    broken = "def net(cents): return cnets"
    wait_until("the last call is sealed", lambda: site.replicated.list()[0].seal.number == 40, LIMIT_S)
    assert site.deploy(source, "--preload", helpers=broken).wait(LIMIT_S) != 0
    assert "Diverged" in site.log.read_text()

    site.replicated.rewind(site.replicated.plan_rewind("shop", 40, keep_records=True))  # Removes the seal.
    server = site.deploy(source, helpers=broken)
    for _ in range(200):
        assert site.request("bob") == "NameError"
    wait_until("only wrong snapshots are in use", lambda: site.replicated.list()[0].first > 40, LIMIT_S, 1)
    assert site.request() == report(0)

    stop(server)
    record = raftos("replicated", "ls").split()[-3]
    raftos("replicated", "rewind", "shop", "--to", record, "--keep-records", "--yes")
    site.deploy(source, helpers="def net(cents): return cents")
    assert site.request() == report(240)
    assert site.request("bob") == 241


def raftos(*arguments):
    return subprocess.run(
        [CURRENT.bin / "raftos", *arguments], check=True, capture_output=True, text=True
    ).stdout
