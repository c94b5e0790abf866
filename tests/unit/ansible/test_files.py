"""The files that the collection reads and writes."""

import zipfile
from contextlib import nullcontext
from importlib.metadata import requires, version
from types import SimpleNamespace

import pytest
import yaml
from packaging.requirements import Requirement

from deploy.ansible.plugins.module_utils import mounts, preflight
from deploy.ansible.plugins.module_utils.envfile import format_environment, parse_environment
from deploy.ansible.plugins.module_utils.model import Failure
from deploy.ansible.plugins.plugin_utils.credentials import Credentials
from deploy.ansible.plugins.plugin_utils.package import CONSTRAINTS, pack
from raftos.levels import LEVEL, MIN_LEVEL
from raftos.state import space

OLD = "a" * 64
NEW = "b" * 64


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("\ufeffA=1\r\n\r\n", "1"),
        ("# B=2\n; C=3\n  A = one two  ", "one two"),
        ("A=1\nA=2\n", "2"),
        ("A=\n", ""),
        ('A={"disk": "ssd"}', '{"disk": "ssd"}'),
        ("A='$x \\n'", "$x \\n"),
        ('A="\\$x \\n"', "$x \\n"),
        ("A=one,\\\ntwo\n", "one,two"),
    ],
)
def test_environment_file_is_parsed_as_by_systemd(text, value):
    assert parse_environment(text) == {"A": value}


@pytest.mark.parametrize("value", ["", " a ", "'", '"$x" `y` \\', "ü #;"])
def test_value_survives_an_environment_file(value):
    variables = {"A": value, "B": "next"}
    assert parse_environment(format_environment(variables)) == variables


def build_of(folder, *, source="", generator="1", level=LEVEL):
    file = folder / "raftos_cluster-0.10.0-py3-none-any.whl"
    with zipfile.ZipFile(file, "w") as wheel:
        wheel.writestr("raftos/levels.py", f"FIRST_LEVEL = 1\nLEVEL = {level}\n{source}")
        wheel.writestr("raftos_cluster-0.10.0.dist-info/WHEEL", generator)
    return pack(file, folder / "build.zip")


def test_build_depends_on_the_source_but_not_on_the_build_tool(tmp_path):
    assert build_of(tmp_path) == build_of(tmp_path, generator="2")
    assert build_of(tmp_path) != build_of(tmp_path, source="# changed")


def test_build_has_the_floor_of_its_wheel(tmp_path):
    assert build_of(tmp_path, source=f"MIN_LEVEL = {MIN_LEVEL}").min_level == MIN_LEVEL
    assert build_of(tmp_path, level=MIN_LEVEL).min_level == 0


def test_old_or_missing_package_is_rejected(tmp_path):
    with pytest.raises(Failure, match="has 0"):
        pack(tmp_path, tmp_path / "build.zip")
    with pytest.raises(Failure, match="too old"):
        build_of(tmp_path, level=MIN_LEVEL - 1)


def test_collection_has_the_version_and_pins_every_dependency():
    galaxy = yaml.safe_load(CONSTRAINTS.with_name("galaxy.yml").read_text())
    assert galaxy["version"] == version("raftos-cluster")
    pins = dict(word.split("==") for word in CONSTRAINTS.read_text().split() if "==" in word)
    for dependency in map(Requirement, requires("raftos-cluster")):
        assert pins[dependency.name] in dependency.specifier


@pytest.mark.parametrize("is_rotation", [False, True])
def test_replaced_secret_is_kept_and_private(tmp_path, is_rotation):
    directory = tmp_path / "credentials"
    credentials = Credentials(directory, vault=None)
    credentials.save_secret(OLD)
    if is_rotation:
        credentials.begin_rotation(OLD, NEW)
        credentials.finish_rotation()
    else:
        credentials.save_secret(NEW)
    assert credentials.load().secret == NEW
    assert credentials.load().new_secret is None
    assert [file.read_text().strip() for file in directory.glob("secret.old-*")] == [OLD]
    assert {file.stat().st_mode & 0o777 for file in directory.iterdir()} == {0o600}


def test_git_ignores_credentials_in_an_existing_directory(tmp_path):
    (tmp_path / ".gitignore").write_text("own")
    Credentials(tmp_path, vault=None).save_login("token", "c1")
    assert {"own", "/secret", "/admin-token"} <= set((tmp_path / ".gitignore").read_text().split())


def test_saved_secret_may_have_a_bom_but_not_two_lines(tmp_path):
    (tmp_path / "secret").write_text(f"\ufeff{OLD.upper()}\r\n\r\n")
    assert Credentials(tmp_path, vault=None).load().secret == OLD
    (tmp_path / "secret").write_text(f"{OLD}\n{NEW}\n")
    with pytest.raises(Failure, match="one secret"):
        Credentials(tmp_path, vault=None).load()


def test_collection_knows_the_members_reserve():
    for capacity_bytes in (2**power for power in range(25, 42)):
        assert preflight.floor_bytes(capacity_bytes) == space.floor_bytes(capacity_bytes)


@pytest.mark.parametrize("broken", [None, "du", "findmnt"])
@pytest.mark.parametrize("error", [Failure, FileNotFoundError])
def test_room_is_not_required_if_it_cannot_be_measured(tmp_path, monkeypatch, broken, error):
    def run(program, *arguments, check=True):
        if program == broken:
            raise error(program)
        return SimpleNamespace(stdout="1")

    monkeypatch.setattr(preflight, "run", run)
    monkeypatch.setattr(mounts, "run", run)
    monkeypatch.setattr(preflight, "Unit", lambda kind: SimpleNamespace(folder=tmp_path))
    monkeypatch.setattr(preflight, "unused_builds", lambda: [tmp_path])
    with nullcontext() if broken else pytest.raises(Failure, match="a build needs"):
        preflight.check_room(archive_bytes=1 << 60)
