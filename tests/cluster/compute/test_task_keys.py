"""Each principal has its own idempotency keys."""

import subprocess
import sys

import pytest

from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.gateway import environment

pytestmark = pytest.mark.nightly


def test_key_of_another_token_is_named_only_if_its_task_is_visible(tmp_path):
    def stderr_of(token, key):
        command = [sys.executable, "-c", "from raftos_cli.entry import main; raise SystemExit(main())"]
        command += ["task", "submit", "--key", key, "--", "true"]
        variables = environment(cluster, RAFTOS_TOKEN=token)
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=True).stderr

    with running_cluster(tmp_path, 1) as cluster:
        cluster.start()
        with cluster.client() as admin:
            old, new = (
                admin.access.create_token("user", policies=["unrestricted"], name=name).token
                for name in ("old", "new")
            )
            restricted = admin.access.create_token("user", name="ann", policies=["personal"]).token
        assert not stderr_of(old, "k")
        assert "of 'old' also has the key 'k'" in stderr_of(new, "k")
        assert "also has the key" not in stderr_of(old, "k")
        assert not stderr_of(new, "k2")
        assert not stderr_of(restricted, "k")
