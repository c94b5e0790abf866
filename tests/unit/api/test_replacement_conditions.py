"""A policy, a user or a secret is replaced only if it is as its writer expects."""

import math

import pytest

from raftos.levels import MIN_LEVEL
from raftos.state.domains import members
from tests.unit import enabling
from tests.unit.api.harness import run

CASES = {
    "access/set_policy": (
        {"write": ["kv:a/"]},
        {"write": ["kv:b/"]},
        {"expect": None},
        {"expect": {"write": ["kv:a/"]}},
    ),
    "access/put_user": (
        {"role": "user", "policies": ["personal"]},
        {"role": "user", "policies": ["unrestricted"]},
        {"expect": None},
        {"expect": {"role": "user", "policies": ["personal"]}},
    ),
    "secrets/set": (
        {"value_base64": "YQ=="},
        {"value_base64": "Yg=="},
        {"expect_version": 0},
        {"expect_version": 1},
    ),
}


@pytest.mark.parametrize("command", CASES)
def test_condition_holds_only_for_the_current_value(tmp_path, command):
    first, second, if_absent, if_first = CASES[command]

    async def scenario(api):
        async def outcome(fields):
            response = await api.post(f"/v1/{command}", {"name": "team", **fields})
            return "ok" if response.status == 200 else response.json["error"]["code"]

        assert await outcome(second | if_first) == "conflict"
        assert await outcome(first | if_absent) == "ok"
        assert await outcome(second | if_absent) == "conflict"
        assert await outcome(second | if_first) == "ok"
        assert await outcome(first | if_first) == "conflict"
        assert await outcome(first) == "ok"

    run(tmp_path, scenario)


@pytest.mark.parametrize("command", CASES)
def test_condition_is_not_enabled_during_a_rolling_upgrade(tmp_path, monkeypatch, command):
    """The dashboard relies on this code to send the command without the condition."""
    monkeypatch.setattr(enabling, "LEVEL", MIN_LEVEL)
    first, _, if_absent, _ = CASES[command]

    async def scenario(api):
        await api.member.submit_own(members.Register("id-n3", "n3", "", "", "0.11.0", MIN_LEVEL), math.inf)
        response = await api.post(f"/v1/{command}", {"name": "team", **first, **if_absent})
        assert response.json["error"]["code"] == "not_enabled"
        assert (await api.post(f"/v1/{command}", {"name": "team", **first})).status == 200

    run(tmp_path, scenario, names=["n1", "n2", "n3"])
