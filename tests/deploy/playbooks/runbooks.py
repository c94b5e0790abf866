"""The guide's procedures for backups, drills, removals and restores, also with a step left out.

They run in the order of `test_runbooks.py`, also on hosts that stay up:

    python -m tests.deploy.playbooks.runbooks FOLDER install_release adopt break_the_schedule
"""

import json
import re
import shutil
import sys
import zipfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.deploy.playbooks.controller import AGENTS, MEMBERS, documented
from tests.deploy.playbooks.mistakes import STAGING, STAGING_RAFTOS, TARGET, Mistakes
from tests.deploy.playbooks.steps import SITE, UNITS
from tests.deploy.recipe import recipe_blocks
from tests.deploy.ssh_hosts import BACKUPS, Hosts
from tests.waiting import wait_until

HOUR_MS = 3_600_000
LIST_CLAIMS = "ls /opt/raftos-builds/.claims"
OFTEN = "*:*:0/20"
OFTEN_AGE_MS = 140_000
REMOVE = documented("cluster.remove").replace("db3", "{}")
WRITE_VOLUME = "echo started >> $RAFTOS_VOLUME_VISITS/starts; exec sleep infinity"


class Runbooks(Mistakes):
    def break_the_schedule(self):
        """The target vanishes under a schedule that the operator has changed, and gave no maximum age."""
        self._set_backup()
        self.controller.run(SITE)
        assert self._max_age_ms() == 36 * HOUR_MS
        assert "BACKUP_OVERDUE" not in self._alarms()
        target = self.hosts.backups / "target"
        target.rename(target.with_name("moved"))
        self._set_backup(schedule=OFTEN)
        self.controller.run(SITE)
        assert self._max_age_ms() == OFTEN_AGE_MS

    def install_two_builds(self):
        """Two runs install different builds on one host at once."""
        commands = [f"{SITE} --limit w1 -e raftos_package={self._patched_wheels(name)}" for name in "ab"]
        claims = self.hosts.run("w1", LIST_CLAIMS)
        self._run_together(*commands)
        assert self.hosts.run("w1", LIST_CLAIMS) == claims

    def repair_the_schedule(self):
        """Not even a host that has lost its timer replaces the vanished target, unless that is requested."""
        self._wait_for_overdue()
        assert "there is no backup target" in self.hosts.run("db1", "journalctl --unit=raftos-backup")
        self.hosts.run("db1", "systemctl stop raftos-backup.timer; rm /etc/raftos/backup*")
        self.controller.raftos("backup", "status", "--max-age=50h")
        self._set_backup()
        assert "raftos_new_target" in self.controller.run(f"{SITE} --limit db1", fails=True)
        assert not (self.hosts.backups / "target/raftos-backup.json").exists()
        self._set_backup(target=f"{BACKUPS}/other")
        self.controller.run(f"{SITE} --limit db1")
        assert (self.hosts.backups / "other/raftos-backup.json").exists()
        self._set_backup()
        self.controller.run(f"{SITE} --limit {MEMBERS}")
        shutil.rmtree(self.hosts.backups / "target")
        self.controller.run(f"{documented('raftos_new_target')} --limit db1")
        self.hosts.run("db1", "systemctl start raftos-backup")
        assert len(self._backup_ids()) == 2
        assert self._max_age_ms() == 50 * HOUR_MS
        assert "BACKUP_OVERDUE" not in self._alarms()

    def practise_a_restore(self):
        """The copy starts paused, rejects the original's clients, and never writes to their backups."""
        backup_ids = self._backup_ids()
        self._write_staging(raftos_backup={"host": "db4", "target": TARGET})
        self.hosts.install("db4")
        drill = documented("raftos_restore_paused").replace("drill.yml", "staging.yml")
        drill = self._with_newest_backup(drill)
        unpaused = drill.replace("-e raftos_restore_paused=true", "")
        assert "for a drill" in self.controller.run(unpaused, fails=True)
        self.controller.run(drill)
        assert json.loads(self.hosts.run("db4", f"{STAGING_RAFTOS} status -o json"))["restore"] == "paused"
        assert self.hosts.run("db4", "cat /etc/raftos/secret").strip() != self._saved_secret()
        token = (self.controller.credentials / "admin-token").read_text().strip()
        misdirected = {"RAFTOS_ENDPOINTS": "https://db4:4001", "RAFTOS_TOKEN": token}
        with pytest.raises(AssertionError, match=r"certificate|CA"):
            self.controller.raftos("kv", "put", "order", "1", **misdirected)
        self.hosts.run("db4", f"{STAGING_RAFTOS} quota set tasks.scheduling 1")
        assert "no backup timer" in self.controller.run(f"{STAGING}.site")
        assert self._backup_ids() == backup_ids
        self.hosts.discard("db4")

    def remove_a_host_with_a_volume(self):
        """Leave out the move, and then the playbook `remove`. Then do both."""
        raftos = self.controller.raftos
        service = ("counter", "--volume=visits", "--node=w1-agent", "--cpu=0.1", "--wait")
        raftos("service", "run", *service, "--", "sh", "-c", WRITE_VOLUME)
        raftos("service", "stop", "counter")
        with self._unchanged("w1"):
            shown = self.controller.run(REMOVE.format("w1"), fails=True)
        assert "Nothing was changed" in shown
        assert "volume move" in shown
        assert "Drain w1-agent (db1)] *" not in shown
        self.controller.run(documented("volume move").replace("NAME NODE", "visits db3-agent"))
        self._unlist("w1")
        assert "w1-agent is missing from the inventory" in self.controller.run(SITE)
        with self.controller.editing() as inventory:
            inventory[AGENTS]["hosts"]["w1"] = None
        self.controller.run(REMOVE.format("w1"))
        self._unlist("w1")
        self.hosts.discard("w1")
        raftos("volume", "export", "visits", "/visits.tar")
        assert "started" in raftos("fs", "cat", "/visits.tar")
        self.application.verify()

    def restore_with_omissions(self):
        """Each run that lacks one step of the guide fails, and the complete one has all data."""
        self.hosts.run("db1", "systemctl start raftos-backup")
        restore = self._with_newest_backup(documented("raftos_restore="))
        assert "needs empty members" in self.controller.run(restore, fails=True)
        self._on_each(documented("member.old"), MEMBERS)
        with self._without_secret():
            assert "latest secret" in self.controller.run(restore, fails=True)
        assert "needs raftos_backup" in self.controller.run(f"{restore} -e '{{raftos_backup: }}'", fails=True)
        assert "no reachable member has data" in self.controller.run(SITE, fails=True)
        self.controller.run(restore)
        [wait] = (
            line
            for block in recipe_blocks("install.md", "Three hosts with systemd")
            for line in block.splitlines()
            if '"restore"' in line
        )
        self.controller.run(f"timeout 60 sh <<'END'\n{wait}\nEND")
        self.application.verify()
        assert self._max_age_ms() == 50 * HOUR_MS

    def remove_the_backup_host(self):
        """Its cluster has no maximum age, as after 0.11.0."""
        self.controller.raftos("backup", "status", "--max-age=0")
        self._set_backup(schedule=OFTEN)
        self.controller.run(REMOVE.format("db1"))
        self._wait_for_overdue()
        self._unlist("db1")
        assert "raftos_backup.host" in self.controller.run(SITE, fails=True)
        self._set_backup(host="db2")
        self.controller.run(SITE)
        assert self._max_age_ms() == 36 * HOUR_MS
        assert "BACKUP_OVERDUE" not in self._alarms()
        self.application.verify()

    def abandon_a_volume(self):
        """Only one member remains, so no step can follow."""
        assert "visits on db3-agent" in self.controller.run(REMOVE.format("db3"), fails=True)
        self.controller.run(f"{REMOVE.format('db3')} -e raftos_force=true")
        assert {node["name"] for node in self.controller.status()["nodes"]} == {"db2"}

    def _set_backup(self, **keys):
        self.controller.set_variables(raftos_backup={"host": "db1", "target": TARGET} | keys)

    def _max_age_ms(self):
        return json.loads(self.controller.raftos("backup", "status", "-o", "json"))["max_age_ms"]

    def _alarms(self):
        return {each["alarm"] for each in self.controller.status()["alarms"]}

    def _wait_for_overdue(self):
        wait_until("BACKUP_OVERDUE", lambda: "BACKUP_OVERDUE" in self._alarms(), limit_s=300, poll_s=5)

    def _with_newest_backup(self, command):
        return re.sub(r"(?<=raftos_restore=)\S+", self._backup_ids()[-1], command)

    def _unlist(self, host):
        with self.controller.editing() as inventory:
            for group in UNITS:
                inventory[group]["hosts"].pop(host, None)

    def _patched_wheels(self, name):
        folder = shutil.copytree(self.hosts.wheels, self.controller.home / name, dirs_exist_ok=True)
        with zipfile.ZipFile(folder / self._wheel().name, "a") as files:
            files.writestr(f"raftos/{name}.txt", "")
        return folder

    @contextmanager
    def _without_secret(self):
        secret = self.controller.credentials / "secret"
        hidden = secret.rename(self.controller.home / "secret")
        try:
            yield
        finally:
            hidden.rename(secret)


if __name__ == "__main__":
    folder = Path(sys.argv[1]).resolve()
    steps = Runbooks(Hosts(folder, folder / "kept"))
    for step in sys.argv[2:]:
        print(step, flush=True)
        getattr(steps, step)()
