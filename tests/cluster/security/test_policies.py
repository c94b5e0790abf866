"""`raftos policy` on a real daemon."""

import json

import pytest

from raftos.errors import Denied
from tests.cluster.harness.agents import client_of_token

pytestmark = [pytest.mark.timeout(120), pytest.mark.parametrize("idle", [1], indirect=True)]


@pytest.mark.slow
def test_policy_commands_restrict_a_token(cluster):
    cluster.cli("policy", "set", "team", "--write", "kv:lock/team/", "--read", "files:/shared")
    made = json.loads(
        cluster.cli("token", "create", "--role", "user", "--policy", "team", "-o", "json").stdout
    )
    principal = f"token:{made['id']}"
    assert principal in cluster.cli("policy", "ls").stdout
    refused = cluster.cli("policy", "check", principal, "write", "files:/shared/a")
    assert refused.exit_code == 6
    assert "write files:/shared/a" in refused.stderr
    with client_of_token(cluster, made["token"]) as client, client.lock("team/a"), pytest.raises(Denied):
        client.kv.put("other", "1")
