"""A node with the setting `containers` checks podman's version when it starts."""

import pytest

from raftos.agent.containers import find_podman
from raftos.errors import StartupError


@pytest.fixture
def install(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))

    def write(script):
        podman = tmp_path / "podman"
        podman.write_text(f"#!/bin/sh\n{script}\n")
        podman.chmod(0o755)
        return str(podman)

    return write


@pytest.mark.parametrize("version", ["4.3.1", "4.10.0", "5.0.0-dev", "10.0.0"])
def test_recent_version_is_accepted(install, version):
    podman = install(f"echo podman version {version}")
    assert find_podman() == podman


@pytest.mark.parametrize(
    ("script", "cause"),
    [
        ("echo podman version 3.4.4", "is version 3.4"),
        ("echo podman version 4.2.0", "is version 4.2"),
        ("echo missing library >&2; exit 127", "missing library"),
        (None, "install it"),
    ],
)
def test_old_broken_or_missing_podman_is_rejected(install, script, cause):
    if script:
        install(script)
    with pytest.raises(StartupError, match=cause):
        find_podman()
