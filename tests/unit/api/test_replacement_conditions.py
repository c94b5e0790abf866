"""A policy, a user or a secret is replaced only if it is as its writer expects."""

import pytest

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
