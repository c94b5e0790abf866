"""A rotation of the cluster secret that 0.8.0 began is finished after the upgrade."""

import json
import secrets

import pytest

from raftos.levels import LEVEL
from tests.compat.releases import CURRENT, build
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


def test_rotation_continues_across_the_upgrade(tmp_path):
    release = build("26b0ab0", tmp_path / "release")
    home = tmp_path / "home"

    def succeeds(*arguments):
        return CURRENT.run("raftos", *arguments, home=home, check=False).returncode == 0

    def restart(installation, numbers, *lines):
        secret_file.write_text("\n".join(lines))
        for number in numbers:
            installation.cli("dev", "restart", number, "--timeout", "100", home=home)

    try:
        release.cli(
            "dev", "start", "--detach", "--timeout", "100", home=home, variables={"RAFTOS_DEV_TLS": "1"}
        )
        release.cli("secret", "set", "password", home=home, stdin=b"kept")
        [secret_file] = home.rglob("secret")
        old = secret_file.read_text().strip()
        new = secrets.token_hex(32)
        restart(release, "123", old, new)
        release.cli("dev", "stop", home=home)
        CURRENT.cli("dev", "start", "--detach", "--timeout", "100", home=home)
        restart(CURRENT, "123", new, old)
        wait_until("nothing needs the old secret", lambda: succeeds("status", "--check-rotation"), 120)
        status = json.loads(CURRENT.cli("status", "-o", "json", home=home))
        assert status["level"] == LEVEL
        assert "leaves no link" in str(status["warnings"])
        restart(CURRENT, "123", new)
        CURRENT.cli("secret", "rotate", home=home)
        assert CURRENT.cli("secret", "get", "password", home=home).strip() == "kept"
    finally:
        CURRENT.cli("dev", "stop", home=home, check=False)
