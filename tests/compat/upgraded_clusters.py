"""Runs this version on a release's data, and checks its contents."""

import json
from contextlib import contextmanager

from raftos import Client
from raftos.levels import LEVEL
from tests.compat import stored_data
from tests.compat.releases import CURRENT, RECORDS
from tests.waiting import wait_until


@contextmanager
def started(home, *command):
    def is_settled():
        status = json.loads(stored_data.Api(home).get("/v1/status"))
        stamps = [node["state_hash"] for node in status["nodes"]]
        assert "CORRUPT" not in str(status["alarms"])
        return status["level"] == LEVEL and all(stamp == stamps[0] for stamp in stamps)

    try:
        CURRENT.cli(*command, "--detach", home=home)
        wait_until("all members have the new level and one state hash", is_settled)
        yield
    finally:
        CURRENT.cli("dev", "stop", home=home, check=False)


def like(expected, found):
    """`found` without the fields that were added since."""
    if isinstance(expected, dict) and isinstance(found, dict):
        return {name: like(expected[name], field) for name, field in found.items() if name in expected}
    if isinstance(expected, list) and isinstance(found, list) and len(expected) == len(found):
        return list(map(like, expected, found))
    return found


def assert_policies(expected, found):
    """Stored policies stay. Built-in ones grow, and those with the former default keep it."""
    policies = {each["name"]: each for each in found["items"]}
    for policy in expected["items"]:
        if policy["name"] == "personal":
            assert set(policy["write"]) <= set(policies["personal"]["write"])
        else:
            assert like(policy, policies[policy["name"]]) == policy
    if expected["default"] == "unrestricted":
        assert set(expected.get("with_default", ())) <= set(found["unconfirmed"])
    else:
        assert found["default"] == expected["default"]


def assert_contents(commit, api, *, with_files=True):
    for query, expected in json.loads((RECORDS / commit / "expected.json").read_text()).items():
        if query.startswith("files/policy"):
            expected["level"] = LEVEL  # It reports the enabled level, which the upgrade has raised.
        if query == "access/policies":
            assert_policies(expected, api.query(query))
        elif with_files or "files/content" not in query:
            assert like(expected, api.query(query)) == expected, query


@contextmanager
def running(version, home, *options):
    try:
        version.cli("dev", "start", "--detach", "--timeout", "60", *options, home=home)
        yield
    finally:
        version.cli("dev", "stop", home=home, check=False)


@contextmanager
def upgraded(release, home, *options):
    """A cluster and context created by a release, now run by this version."""
    with running(release, home, *options):
        pass
    with running(CURRENT, home), Client() as client:
        wait_until("the level is enabled", lambda: client.status().level == LEVEL)
        yield client
