"""The previous release's SDK and CLI against a cluster that uses every row of the option table."""

import json
from contextlib import suppress
from pathlib import Path

import pytest

from raftos.client.options.spec import build_spec
from raftos.client.options.table import options_of, to_arguments
from raftos.errors import InvalidInput
from raftos.state.domains.tasks import Job, Spec, job_commands
from tests.compat.releases import CURRENT, PREVIOUS, VARIABLES, build
from tests.compat.upgraded_clusters import upgraded
from tools import console

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

GUESSES = ("2", "32MiB", "INT")
"""A new option gets the first of these that its parser accepts, unless it is in `VALUES`."""
VALUES = {
    "memory": "32MiB", "output-limit": "32MiB", "port": "http", "secret": "password", "image": "debian",
    "secret-file": "password=file", "cwd": "/", "lost-after": "1m", "node": "n1", "stop-signal": "INT",
    "notify": "ops", "output-to": "/results", "exclude-node": "n1", "team": "lab",
}  # fmt: skip
NEEDS = {"together": {"count": 2}, "parallel": {"count": 2}}
SERVICE_OPTIONS = {
    "volumes": ["data"],
    "before": "true",
    "ports": ["http"],
    "check": "http:/",
    "check_host": "a",
}


def values_of(option, known):
    if isinstance(option.parse, tuple):
        return option.parse
    for text in [known[option.name]] if option.name in known else GUESSES:
        with suppress(InvalidInput, ValueError):
            value = option.parse(text)
            return [{"one": value, "list": [value], "pairs": [("X", value)]}[option.shape]]
    pytest.fail(f"add a value for --{option.name} to VALUES")


def command_for(arguments):
    """Only a job has outputs to store."""
    return (
        job_commands.encode(Job(f"/.jobs/admin/staged/{'0' * 64}"), ("true",))
        if "output_to" in arguments
        else ["true"]
    )


def cases(kind, **known):
    """A name and the SDK's arguments, for each option and each of its permitted values."""
    for option in options_of(kind):
        found = [to_arguments({option: value}) for value in values_of(option, VALUES | known)]
        assert not option.field or any(build_spec(kind, Spec(()), each) != Spec(()) for each in found), option
        prefix = "lab--" if option.name == "team" else ""
        for number, arguments in enumerate(found):
            yield f"{prefix}{option.name}-{number}", arguments | NEEDS.get(option.name, {})


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return build(PREVIOUS, tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="module")
def home():
    with console.temporary_home() as folder, pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAFTOS_HOME", str(folder))
        patch.setitem(VARIABLES, "RAFTOS_RESOURCES", "gpu=2,X=2")
        patch.setitem(VARIABLES, "RAFTOS_LABELS", "X=2")
        yield folder


@pytest.fixture(scope="module")
def client(release, home):
    with upgraded(release, home, "--nodes", "1") as client:
        client.secrets.set("password", "x")
        client.chat.create("ops")
        client.teams.create("lab")
        client.tasks.set_defaults(on_disconnect="pause")
        client.files.put("/data", b"x" * 100_000)
        client.services.run("live", ["sleep", "3000"], stop_timeout_s=30, secret_files=["password=file"])
        client.services.wait("live")
        for _, arguments in cases("session", cpu="0.5"):
            client.sessions.close(client.sessions.open(unenforced=True, **arguments).id)
        for line in ("node drain n1", "policy set all --write compact", "policy limit all --cpu 2"):
            CURRENT.cli(*line.split(), home=home)
        client.services.run("own-options", ["true"], replicas=0, **SERVICE_OPTIONS)
        for _, arguments in cases("task", after=client.tasks.submit(["true"]).id):
            client.tasks.submit(command_for(arguments), **arguments)
        for name, arguments in cases("service"):
            mode = (
                {"singleton": True}
                if arguments.keys() & {"lost_after_s", "on_disconnect"}
                else {"replicas": 0}
            )
            client.services.run(name, ["true"], **mode, **arguments)
        for name, arguments in cases("trigger"):
            client.triggers.add(name, command_for(arguments), cron="@yearly", **arguments)
        yield client


def definitions(client):
    versions = {each.name: client.services.show(each.name).current for each in client.services.list()}
    return {name: (v.spec, v.env, v.volumes, v.before, v.check_host) for name, v in versions.items()}


def test_released_client_reads_everything_and_drops_nothing(release, client, home):
    before = definitions(client)
    release.run("python", Path(__file__).with_name("released_client.py"), home=home, timeout_s=280)
    assert definitions(client) == before


def test_backup_by_the_released_client_restores_whole(release, client, home, tmp_path):
    for action in ("create", "create", "prune --keep 1", "verify"):
        release.cli("backup", *action.split(), tmp_path / "backup", home=home)
    try:
        CURRENT.cli("backup", "restore", tmp_path / "backup", "--nodes", "1", "--detach", home=tmp_path)
        assert CURRENT.cli("fs", "cat", "/data", home=tmp_path) == "x" * 100_000
        assert "pause" in CURRENT.cli("task", "defaults", home=tmp_path)
        restored = json.loads(CURRENT.cli("service", "show", "own-options", "-o", "json", home=tmp_path))
        assert restored["versions"][0]["check_host"] == "a"
    finally:
        CURRENT.cli("dev", "stop", home=tmp_path, check=False)
