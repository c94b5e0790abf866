"""The playbooks' backups: their maximum age, and when they start a target."""

import shutil
import subprocess

import pytest

from deploy.ansible.plugins.module_utils import backups, schedules
from deploy.ansible.plugins.module_utils.model import BACKUP_SERVICE_FILE, Failure
from tests.unit.ansible.fleet import Fleet

HOUR_S = 3600
S3 = "s3://backups/main"


def stages_of(history, playbook="site"):
    return {stage.action: stage.arguments for stage in Fleet(history).plan(playbook).stages}


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
@pytest.mark.parametrize(
    ("schedule", "age_s"),
    [
        ("03:00", 36 * HOUR_S),
        ("weekly", 252 * HOUR_S),
        ("monthly", 31 * 36 * HOUR_S),
        ("01,05:00", 30 * HOUR_S),
        ("Mon..Fri 03:00 UTC", 108 * HOUR_S),
        ("Mon..Fri *:*", 72 * HOUR_S + 90),
        ("minutely", 180),
        ("2020-01-01", 36 * HOUR_S),
    ],
)
def test_maximum_age_covers_the_longest_pause(monkeypatch, schedule, age_s):
    def run_as_this_user(*command, environment):
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=True)

    monkeypatch.setattr(schedules, "run", run_as_this_user)
    assert schedules.max_age_of(schedule) == age_s


@pytest.mark.parametrize(
    ("current_ms", "former", "is_set"),
    [(None, [], True), (20_000, ["20"], True), (30_000, ["20"], False), (20_000, [], False)],
)
def test_only_a_missing_or_a_derived_age_is_replaced(monkeypatch, current_ms, former, is_set):
    calls = []
    monkeypatch.setattr(backups, "max_age_of", int)
    monkeypatch.setattr(backups, "query", lambda *_: {"max_age_ms": current_ms})
    monkeypatch.setattr(backups, "call", lambda *arguments: calls.append(arguments[-1]))
    reply = backups.set_max_age("10", former)
    assert calls == (["--max-age=10s"] if is_set else [])
    assert ("warnings" in reply) != is_set


@pytest.mark.parametrize(
    ("history", "is_due"),
    [
        ("backup db2", True),
        ("backup db2; timer db2", True),
        ("backup db2; unplug db2", True),
        ("backup db2; remember db2 /mnt/backup weekly", True),
        ("backup db2; remember db2 /mnt/backup weekly; limit db1", False),
        ("backup db2; remember db2", False),
        ("backup db2; limit w1", False),
        ("timer db2", False),
    ],
)
def test_site_sets_the_maximum_age(history, is_due):
    assert ("set_max_age" in stages_of(history)) == is_due


def test_target_is_recorded_only_after_its_first_backup():
    stages = Fleet("backup db2").plan().stages
    values = [stage.arguments["db1"]["values"] for stage in stages if stage.action == "record_timer"]
    assert values == [{"schedule": "03:00"}, {"host": "db2", "target": "/mnt/backup"}]
    assert stages[-1].action == "record_timer"


def test_installed_timer_leaves_nothing_to_do():
    fleet = Fleet("backup db2; remember db2; flag db2 has_backup_timer")
    [stage] = (each for each in fleet.plan().stages if each.action == "install_timer")
    fleet.facts["db2"].backup_files = stage.arguments["db2"]["files"]
    assert fleet.plan().stages == []


def test_record_of_a_removed_host_is_no_change_of_the_schedule():
    fleet = Fleet("backup db2; remember db2; mask db3; expel db3")
    fleet.facts["db3"].backup_record["schedule"] = "weekly"
    assert "set_max_age" not in {stage.action for stage in fleet.plan().stages}


@pytest.mark.parametrize(
    ("history", "is_new"),
    [
        ("backup db2", True),
        ("timer db2; backup db2", False),
        ("timer db2; backup db2 /mnt/other", True),
        ("timer db2; backup db2; request new_target", True),
        ("remember db2; wipe db2; backup db2", False),
        ("remember db2; wipe db2; backup db2 /mnt/other", True),
        ("remember db1; backup db2", True),
        (f"remember db1 {S3}; backup db2 {S3}", False),
    ],
)
def test_only_a_changed_inventory_or_a_request_starts_a_target(history, is_new):
    assert stages_of(history)["back_up"]["db2"]["is_new"] == is_new


def test_timer_never_starts_a_target():
    files = stages_of("backup db2")["install_timer"]["db2"]["files"]
    assert "backup create ${BACKUP_TARGET}\n" in files[BACKUP_SERVICE_FILE]


def test_plaintext_must_be_declared():
    assert not stages_of("backup db2")["back_up"]["db2"]["is_plaintext"]
    fleet = Fleet("backup db2")
    fleet.extra["raftos_backup"]["plaintext"] = True
    [stage] = (each for each in fleet.plan().stages if each.action == "back_up")
    assert stage.arguments["db2"]["is_plaintext"]
    assert "backup create --plaintext $" in str([each.arguments for each in fleet.plan().stages])


def test_refusal_of_plaintext_names_the_key(monkeypatch):
    def call(*arguments, **_):
        if "--help" not in arguments and "--plaintext" not in arguments:
            raise Failure(f"`{' '.join(arguments)}` exited 2: allow that with --plaintext")
        return subprocess.CompletedProcess(arguments, 0, "--new-target", "")

    monkeypatch.setattr(backups, "call", call)
    assert backups.back_up(S3, {}, is_new=True, is_shared=False, is_plaintext=True) == {"warnings": []}
    with pytest.raises(Failure, match="`plaintext: true`") as raised:
        backups.back_up(S3, {}, is_new=True, is_shared=False, is_plaintext=False)
    assert "raftos_new_target" not in str(raised.value)


def test_only_a_request_adds_to_the_target_of_another_cluster():
    assert not stages_of("backup db2")["back_up"]["db2"]["is_shared"]
    requested = stages_of("timer db2; backup db2; request shared_target")
    assert requested["back_up"]["db2"]["is_shared"]
    assert not requested["back_up"]["db2"]["is_new"]
    assert "--shared-target" not in requested["install_timer"]["db2"]["files"][BACKUP_SERVICE_FILE]


def test_refusal_of_a_foreign_target_names_the_variable(monkeypatch):
    def call(*arguments, **_):
        if "--shared-target" not in arguments:
            raise Failure("exited 4: give --shared-target")
        return subprocess.CompletedProcess(arguments, 0, "", "")

    monkeypatch.setattr(backups, "call", call)
    assert backups.back_up(S3, {}, is_new=True, is_shared=True, is_plaintext=False) == {"warnings": []}
    with pytest.raises(Failure, match="raftos_shared_target=true"):
        backups.back_up(S3, {}, is_new=True, is_shared=False, is_plaintext=False)
