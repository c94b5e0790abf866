"""Options for the test services, and queries of their instances."""

import sys
from urllib.request import urlopen

import pytest

from tests.cluster.harness import web_app

one_member = pytest.mark.parametrize("idle", [1], indirect=True)
WEB = [sys.executable, "-S", web_app.__file__]
QUICK = {"ports": ["http"], "check": "http:/health", "drain_s": 1, "min_healthy_s": 0.5}


def get(instance, path="/"):
    with urlopen(f"http://{instance.endpoint}{path}", timeout=10) as response:
        version, pid = response.read().decode().split()
    return version, int(pid)


def answers(client):
    return sorted(map(get, client.services.instances("web")))


def settle(client, change):
    return client.services.wait(change.name, version=change.version, timeout_s=90)


def healthy(ann):
    return [each for each in ann.services.show("ann--db").instances if each.state == "healthy"]
