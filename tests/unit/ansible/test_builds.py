"""Which builds a run deletes on a host."""

import os
import time
from pathlib import Path

import pytest

from deploy.ansible.plugins.module_utils import builds

DAY_S = 86_400


@pytest.fixture(autouse=True)
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A host with one build, without units, and on which an installation only completes a directory."""
    monkeypatch.setattr(builds, "BUILDS", tmp_path)
    for name in ("CURRENT", "PREVIOUS", "CLAIMS"):
        monkeypatch.setattr(builds, name, tmp_path / getattr(builds, name).name)
    monkeypatch.setattr(builds, "KINDS", ())
    monkeypatch.setattr(builds, "_install_packages", lambda _environment: None)
    monkeypatch.setattr(builds, "_create_build", lambda target, *_: complete(target))
    complete(tmp_path / "1-py3.11")
    age(tmp_path / "1-py3.11" / builds.COMPLETE)
    builds.CURRENT.symlink_to("1-py3.11")


def complete(directory: Path) -> None:
    directory.mkdir()
    (directory / builds.COMPLETE).touch()


def age(file: Path) -> None:
    past_s = time.time() - 2 * DAY_S
    os.utime(file, (past_s, past_s))


def begin_run(run_id: str, build: str) -> None:
    builds.claim_build(build, run_id)
    builds.install(build, "build.zip", {})


def test_build_stays_until_every_run_that_needs_it_has_ended() -> None:
    begin_run("a", "2-py3.11")
    begin_run("b", "2-py3.11")
    begin_run("c", "3-py3.11")
    assert builds.abandoned_builds() == []
    builds.release_build("c")
    builds.release_build("a")
    assert builds.installed_builds() == ["1-py3.11", "2-py3.11"]
    builds.release_build("b")
    assert builds.installed_builds() == ["1-py3.11"]


def test_claim_of_a_failed_run_expires() -> None:
    begin_run("failed", "2-py3.11")
    age(builds.CLAIMS / "failed")
    assert builds.abandoned_builds() == ["2-py3.11"]
    builds.release_build("later")
    assert builds.installed_builds() == ["1-py3.11"]
    assert list(builds.CLAIMS.iterdir()) == []


def test_claim_does_not_keep_an_incomplete_build() -> None:
    begin_run("killed", "2-py3.11")
    (builds.BUILDS / "2-py3.11" / builds.COMPLETE).unlink()
    assert builds.abandoned_builds() == ["2-py3.11"]
