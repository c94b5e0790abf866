"""`raftos start --check`."""

import json
import os

import pytest

from tests.unit.node.member_folders import member

pytestmark = pytest.mark.slow


@pytest.fixture
def check(raftos, tmp_path, monkeypatch):
    """Return a function that runs the check, and asserts that no file changed."""
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text("ab" * 32)
    for name in list(os.environ):
        if name.startswith("RAFTOS_") and name != "RAFTOS_HOME":
            monkeypatch.delenv(name)

    def files():
        return {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}

    def run(*options, **variables):
        usual = {"SEEDS": "a,b,c", "ADVERTISE": "a", "SECRET_FILE": secret, "DATA_DIR": tmp_path / "node"}
        for name, value in (usual | variables).items():
            monkeypatch.setenv(f"RAFTOS_{name}", str(value))
        before = files()
        done = raftos("start", "--check", "-o", "json", *options)
        assert files() == before
        report = json.loads(done.stdout)
        assert done.exit_code == (0 if report["valid"] else 1)
        return report

    return run


@pytest.mark.parametrize("options", [(), ("--agent",)])
def test_empty_host_is_valid(check, options):
    assert check(*options, LABELS="zone=a") == {"valid": True, "errors": [], "unknown": []}


@pytest.mark.parametrize(
    ("options", "variables", "cause"),
    [
        ((), {"HEARTBEAT_MS": "400"}, "RAFTOS_HEARTBEAT_MS"),
        ((), {"LOG_LEVEL": "loud"}, "RAFTOS_LOG_LEVEL"),
        ((), {"SEEDS": "a b"}, "RAFTOS_SEEDS"),
        ((), {"SEEDS": ""}, "no node"),
        ((), {"SECRET_FILE": "/missing"}, "/missing"),
        ((), {"ENCRYPTION_KEY_FILE": "/missing"}, "/missing"),
        ((), {"RESTORE_ID": "1"}, "--restore-from"),
        (
            (),
            {
                "CERTIFICATE_FILE": "/missing",
                "CERTIFICATE_KEY_FILE": "/missing",
                "CERTIFICATE_NAMES": "a",
            },
            "certificate_names",
        ),
        (("--agent",), {"TASK_USER": "no-such-user"}, "no-such-user"),
        (("--agent",), {"TASK_UID_BASE": "5"}, "task_uid_base"),
        (("--agent",), {"TASK_MAX_PROCESSES": "99999999"}, "task_max_processes"),
        (("--agent",), {"TASK_MEMORY_BYTES": "-1"}, "task_memory_bytes"),
        (("--agent",), {"TASK_ENV": '{"A=B": "c"}'}, "task_env"),
        (("--no-tasks",), {"TASK_UID_BASE": "5"}, "task_uid_base"),
        (("--agent",), {"ADVERTISE": "a b"}, "--advertise"),
    ],
)
def test_invalid_setting_is_named(check, options, variables, cause):
    report = check(*options, **variables)
    assert not report["valid"]
    assert cause in report["errors"][0]


def test_unknown_names_depend_on_the_kind_of_node(check):
    variables = {"HEARTBEET_MS": "50", "BOOTSTRAP": "false", "DRAIN_TIMEOUT_S": "5"}
    assert not check(**variables)["valid"]
    assert check(**variables)["unknown"] == ["RAFTOS_DRAIN_TIMEOUT_S", "RAFTOS_HEARTBEET_MS"]
    assert check("--agent", **variables)["unknown"] == ["RAFTOS_BOOTSTRAP", "RAFTOS_HEARTBEET_MS"]


@pytest.mark.parametrize("seeds", ["a,b,c", ""])
def test_variables_are_combined_with_the_saved_settings(check, tmp_path, seeds):
    (tmp_path / "node").mkdir()
    file = member(tmp_path / "node").config_file
    changes = {"election_timeout_ms": 2000, "secret_file": str(tmp_path / "secret")}
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))
    assert check(SEEDS=seeds, HEARTBEAT_MS="400")["valid"]
    assert not check(SEEDS=seeds, HEARTBEAT_MS="700")["valid"]
    assert "contains a member" in check("--agent")["errors"][0]
