"""A daemon restarts beside a slow or a dead host, and its task runs once."""

import json
import socket
import time

import pytest

from tests.cluster.harness.lines import Exchange, listening
from tests.network.namespaces import made_in
from tests.network.sites import site
from tests.waiting import wait_until

__all__ = ["site"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]


def start_task(site, node):
    script = f"cd {site.folder}; echo {node} | tee -a {node}.runs; until [ -e go ]; do sleep 0.1; done"
    task = site.run("n1", "task", "submit", "--node", node, "-o", "json", "--", "sh", "-c", script)
    wait_until("it runs", (site.folder / f"{node}.runs").exists, 60)
    return json.loads(task)["id"]


def check_ran_once(site, node, task):
    (site.folder / "go").touch()
    site.wait_for_task(task)
    assert (site.folder / f"{node}.runs").read_text().split() == [node]


def test_agent_restarts_while_its_member_responds_slowly(site):
    endpoint, namespace = site.create(["n1"]), site.switch.namespace("n1")
    with Exchange(1) as exchange:
        listener = made_in(namespace, lambda: listening(("10.77.0.1", 5001)))
        line = exchange.line(listener, lambda: made_in(namespace, socket.socket), ("10.77.0.1", 4001))
        site.power_off("n1")
        site.start("n1", "--advertise", "10.77.0.1:5001")
        site.wait("n1 leads again", lambda status: status["leader"])
        site.add_agent(endpoint.replace("4001", "5001"))
        task = start_task(site, "a1")
        line.back.delay_s = 0.6
        time.sleep(3)
        with site.daemons.pop("a1") as daemon:
            daemon.kill()
        time.sleep(4)
        site.start("a1")
        time.sleep(10)
        line.back.heal()
        check_ran_once(site, "a1", task)


def test_member_restarts_while_it_has_an_idle_connection_to_a_dead_host(site):
    site.create()
    task, other = start_task(site, "n2"), start_task(site, "n3")
    assert site.run("n2", "task", "logs", other, "--endpoint", "https://10.77.0.2:4001") == "n3"
    site.set_address("n3", None)
    site.power_off("n3")
    time.sleep(4)
    with site.daemons.pop("n2") as daemon:
        daemon.terminate()
    site.start("n2")
    check_ran_once(site, "n2", task)
