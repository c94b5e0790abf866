"""The HOST argument of `login`."""

import pytest

from tests.compat.releases import CURRENT


@pytest.mark.parametrize("host", ["127.0.0.1:1,127.0.0.1:2", "127.0.0.1:99999", "[::1"])
def test_login_rejects_a_malformed_host(host, tmp_path):
    result = CURRENT.run("raftos", "login", host, "--user", "ann", home=tmp_path, check=False)
    assert result.returncode == 2
    assert b"address of one member" in result.stderr
