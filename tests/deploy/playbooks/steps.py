"""The steps in the life of a cluster that Ansible manages.

Each step starts and ends with three members and two agents, so it can run alone on hosts that stay up. After
`prepare`, `build_wheels` and `build_release` of `tests/deploy/ssh_hosts.py`:

    python -m tests.deploy.playbooks.steps FOLDER install_release adopt judge rotate judge

PLAYBOOKS_SEED chooses the hosts that fail, and the order of the nightly test. By default it is the date.
"""

import json
import os
import random
import re
import shutil
import sys
import time
import zipfile
from importlib.metadata import version
from pathlib import Path

from raftos.levels import LEVEL
from tests.deploy.playbooks.application import Application
from tests.deploy.playbooks.controller import AGENTS, MEMBERS, Controller, documented, documented_variables
from tests.deploy.ssh_hosts import BACKUPS, BOOT_TIME, NAMES, SUDO_USER, Hosts
from tests.waiting import wait_until

SEED = os.environ.get("PLAYBOOKS_SEED", time.strftime("%Y%m%d"))
SITE = documented("cluster.site")
LOGIN = documented("raftos login").replace("10.0.0.11", "db1")
VERBOSE = "-vvv --diff"
UNITS = {MEMBERS: "raftos", AGENTS: "raftos-agent"}
FIRST_MEMBERS = ("db1", "db2", "db3")
FIRST_AGENTS = ("db3", "w1")
BACKUP_HOST = "db1"
PASSPHRASE = 'open $esame "4711"'
AS_ROOT = "RAFTOS_SEEDS=db1,db2,db3 RAFTOS_SECRET_FILE=/etc/raftos/secret raftos"
CREATE_TOKEN = ("token", "create", "--role=user", "--name=application", "--policy=unrestricted")


class Steps:
    def __init__(self, hosts):
        self.hosts = hosts
        self.controller = Controller(hosts)
        self.application = Application(self.controller)
        self.random = random.Random(SEED)

    def judge(self):
        """The cluster matches the inventory and serves the application, and `site` changes nothing."""
        self.application.verify()
        status = self.controller.status()
        alive = [node for node in status["nodes"] if node["state"] == "alive"]
        assert alive == status["nodes"]
        voters = sorted(node["name"] for node in alive if node["role"] in {"leader", "follower"})
        assert voters == self.controller.group(MEMBERS)
        agents = sorted(node["name"] for node in alive if node["role"] == "agent")
        assert agents == [f"{host}-agent" for host in self.controller.group(AGENTS)]

        before = self._invocations()
        shown = self.controller.run(SITE)
        assert set(re.findall(r" changed=(\d+)", shown)) == {"0"}, shown[-5_000:]
        assert self._invocations() == before
        tokens = self._on_each("cat /etc/raftos/agent-token || true", AGENTS)
        self.controller.assert_not_shown(["$esame", *" ".join(tokens.values()).split()])

    def create(self):
        """Create a cluster from the built collection, as a user with sudo."""
        self._start_over(SUDO_USER)
        self.hosts.install(*self.controller.group(MEMBERS, AGENTS))
        self._use_one_wheel()
        self.controller.install_collection(from_archive=True)
        assert "raftos_create" in self.controller.run(SITE, fails=True)
        self.controller.run(f"{documented('raftos_create')} {VERBOSE}")
        self.controller.run(LOGIN)
        self.application.sign_up(self.controller.raftos(*CREATE_TOKEN))
        self.application.store_file()
        self._assert_secret_is_saved()

    def install_release(self):
        """Follow the last release's recipe, and give one member a setting of its own."""
        self._start_over("root")
        self.hosts.follow_recipe(*FIRST_AGENTS)
        self.hosts.run(
            "db2", "echo RAFTOS_SNAPSHOT_KEEP=3 >> /etc/raftos/environment; systemctl restart raftos"
        )
        self.hosts.run("db2", f"until {AS_ROOT} status --check-members; do sleep 1; done")
        self.application.sign_up(self.hosts.run("db1", " ".join((AS_ROOT, *CREATE_TOKEN))))

    def adopt(self):
        """Adopt and upgrade the release in a run that is killed and repeated. Then enable the level."""
        self.controller.install_collection()
        secret = self.hosts.run("db1", "cat /etc/raftos/secret")
        before = self._invocations()
        self.controller.run(f"{SITE} --check")
        assert self._invocations() == before
        with self.application.computing(), self.application.writing():
            self._kill_after_a_restart(f"{SITE} {VERBOSE}")
            self.controller.run(SITE)
            self.controller.run(LOGIN)
            held = self.controller.status()
            self.controller.run(documented("raftos_enable_level"))
        assert held["level"] < LEVEL
        assert {node["version"] for node in held["nodes"]} == {version("raftos-cluster")}
        assert self.controller.status()["level"] == LEVEL
        assert self._saved_secret() == secret.strip()
        self._assert_secret_is_saved()
        assert self._running_setting("SNAPSHOT_KEEP")["db2"] == "3"
        assert set(self._running_setting("REMOVE_DEAD_VOTERS").values()) <= {"", "false"}

    def schedule_backups(self):
        backup = documented_variables("raftos_backup")["raftos_backup"]
        backup["environment"] = {"RAFTOS_BACKUP_PASSPHRASE": PASSPHRASE}
        self.controller.set_variables(raftos_backup=backup)
        self.controller.run(f"{SITE} {VERBOSE}")
        self.hosts.run(BACKUP_HOST, "systemctl is-active raftos-backup.timer")
        assert self._backup_ids()

    def replace_dead_member(self):
        """While a member is off, no other is stopped, but one can be added and the dead one removed."""
        candidates = set(self.controller.group(MEMBERS)) - {BACKUP_HOST, *self.controller.group(AGENTS)}
        dead = self.random.choice(sorted(candidates))
        survivors = {key: value for key, value in self._invocations().items() if dead not in key}
        with self.application.computing(), self.application.writing():
            self.hosts.power_off(dead)
            assert dead in self.controller.run(documented("cluster.reboot"), fails=True)
            self._add(MEMBERS, "db")
            self.controller.run(f"{SITE} --limit '!{dead}'")
            assert dead in {node["name"] for node in self.controller.status()["nodes"]}
            self._remove(dead)
        assert survivors.items() <= self._invocations().items()

    def replace_agent(self):
        """Add an agent, and remove one that is running."""
        [old] = set(self.controller.group(AGENTS)) - set(self.controller.group(MEMBERS))
        before = self._invocations(MEMBERS)
        with self.application.writing():
            new = self._add(AGENTS, "w")
            self.controller.run(f"{SITE} {VERBOSE}")
            self._remove(old)
        self.hosts.run(new, "test ! -e /etc/raftos/secret")
        assert self._invocations(MEMBERS) == before

    def wipe(self):
        """Reinstall the operating system of a member's host."""
        cluster_id = self.controller.status()["cluster_id"]
        with self.application.writing():
            self.hosts.install(self._any_member())
            self.controller.run(documented("raftos_create"), fails=True)
            self.controller.run(SITE)
        assert self.controller.status()["cluster_id"] == cluster_id

    def change_settings(self):
        """Bad settings restart nothing. A good one is applied although a member is stopped."""
        before = self._invocations()
        for name in ("heartbeat_ms", "heartbeet_ms"):
            self.controller.set_variables(raftos_member_settings={name: 400})
            assert name in self.controller.run(SITE, fails=True).lower()
            assert self._invocations() == before

        entries = int(self._running_setting("LAGGING_ENTRIES")[BACKUP_HOST] or 10_000) + 1
        self.controller.set_variables(
            raftos_member_settings={"lagging_entries": entries},
            raftos_agent_settings=documented_variables("raftos_agent_settings")["raftos_agent_settings"],
        )
        with self.application.computing(), self.application.writing():
            self.hosts.run(self._any_member(), "systemctl stop raftos")
            self._kill_after_a_restart(SITE)
            self.controller.run(SITE)
        assert set(self._running_setting("LAGGING_ENTRIES").values()) == {str(entries)}
        assert all("ssd" in labels for labels in self._running_setting("LABELS", AGENTS).values())

    def rotate(self):
        """Rotate the secret through a killed run, and repair a member between the two commands."""
        old_secret = self._saved_secret()
        backup_ids = self._backup_ids()
        rotate = f"{documented('rotate_secret')} {VERBOSE}"
        with self.application.computing(), self.application.writing():
            self._kill_after_a_restart(rotate)
            self.controller.run(rotate)
            self._wait_for_rotation("round2_done")
            self.hosts.run(self._any_member(), "systemctl stop raftos")
            self.controller.run(SITE)
            self._wait_for_rotation("round2_done")
            self.controller.run(f"{documented('raftos_retire_old_secret')} {VERBOSE}")
        self._wait_for_rotation("none")
        assert self._saved_secret() != old_secret
        self._assert_secret_is_saved()
        assert old_secret in {
            file.read_text().strip() for file in self.controller.credentials.glob("secret.old-*")
        }
        assert self._backup_ids()[-1] not in backup_ids

    def rotate_with_vault(self):
        """The successor of an encrypted secret is encrypted too."""
        vault = "--vault-password-file=password"
        credentials = self.controller.credentials
        self.controller.run(f"echo sesame > password; ansible-vault encrypt {vault} {credentials}/secret")
        for command in (documented("rotate_secret"), documented("raftos_retire_old_secret")):
            self.controller.run(f"{command} {vault}")
            assert all(file.read_text().startswith("$ANSIBLE_VAULT;") for file in credentials.glob("secret*"))
        self.controller.run(f"ansible-vault decrypt {vault} {credentials}/secret*")
        self._assert_secret_is_saved()

    def stop_all_members(self):
        """Their files show the level, so an older build is rejected. The right one starts them."""
        self._on_each("systemctl stop raftos", MEMBERS)
        older = self.controller.home / "raftos_cluster-0.11.0-py3-none-any.whl"
        with zipfile.ZipFile(older, "w") as wheel:
            wheel.writestr("raftos/levels.py", f"LEVEL = {LEVEL - 1}")
        shown = self.controller.run(f"{SITE} -e raftos_package={older}", fails=True)
        assert f"enabled level {LEVEL}" in shown
        self.controller.run(SITE)

    def reboot(self):
        before = self._on_each(BOOT_TIME, MEMBERS, AGENTS)
        with self.application.writing():
            self.controller.run(documented("cluster.reboot"))
        assert not before.items() & self._on_each(BOOT_TIME, MEMBERS, AGENTS).items()

    def restore(self):
        """Lose every host, and restore the newest backup in a run that is killed and repeated."""
        cluster_id = self.controller.status()["cluster_id"]
        self.hosts.run(BACKUP_HOST, "systemctl start raftos-backup")
        restore = re.sub(r"(?<=raftos_restore=)\S+", self._backup_ids()[-1], documented("raftos_restore"))
        self.hosts.install(*self.controller.group(MEMBERS, AGENTS))
        self.controller.run(SITE, fails=True)
        self._kill_after_a_restart(f"{restore} {VERBOSE}")
        self.controller.run(restore)
        status = self.controller.status()
        assert status["restore"] == "none"
        assert status["cluster_id"] != cluster_id

    def lose_all_data(self):
        """Emptied members wait, and neither create nor restore a cluster. No step can follow this one."""
        self._on_each("systemctl stop raftos; mv /var/lib/raftos/member /var/lib/raftos/lost", MEMBERS)
        self._on_each("systemctl start raftos", MEMBERS)
        log = "journalctl _SYSTEMD_INVOCATION_ID=$(systemctl show -P InvocationID raftos)"
        wait_until(
            "every member refuses to bootstrap",
            lambda: all("--no-bootstrap" in text for text in self._on_each(log, MEMBERS).values()),
            limit_s=120,
            poll_s=1,
        )
        self._on_each("test ! -e /var/lib/raftos/member/member.json", MEMBERS)

    def _start_over(self, user):
        self.hosts.discard(*NAMES)
        shutil.rmtree(self.hosts.backups)
        self.hosts.backups.mkdir()
        self.controller.start_over(members=FIRST_MEMBERS, agents=FIRST_AGENTS, user=user)

    def _use_one_wheel(self):
        """Let the hosts' pip fetch the pinned dependencies, from the share instead of an index."""
        shutil.copytree(self.hosts.wheels, self.hosts.backups / "index")
        config = f"[global]\nno-index = true\nfind-links = {BACKUPS}/index"
        self._on_each(f"echo '{config}' > /etc/pip.conf", MEMBERS, AGENTS)
        [wheel] = self.hosts.wheels.glob("raftos_cluster-*")
        self.controller.set_variables(raftos_package=str(wheel))

    def _any_member(self):
        return self.random.choice(self.controller.group(MEMBERS))

    def _add(self, group, prefix):
        """Boot an unused host, add it to the inventory, and return its name."""
        used = self.controller.group(MEMBERS, AGENTS)
        host = next(name for name in NAMES if name.startswith(prefix) and name not in used)
        self.hosts.install(host)
        with self.controller.editing() as inventory:
            inventory[group]["hosts"][host] = None
        return host

    def _remove(self, host):
        self.controller.run(documented("cluster.remove").replace("db3", host))
        with self.controller.editing() as inventory:
            for group in UNITS:
                inventory[group]["hosts"].pop(host, None)
        self.controller.run(SITE)
        self.hosts.discard(host)

    def _kill_after_a_restart(self, command):
        before = self._invocations(MEMBERS)
        self.controller.kill_midway(command, lambda: self._invocations(MEMBERS) != before)

    def _on_each(self, script, *groups):
        return {host: self.hosts.run(host, script).strip() for host in self.controller.group(*groups)}

    def _invocations(self, *groups):
        """Return the id of each daemon's current start, by host and group."""
        return {
            (host, group): self.hosts.run(host, f"systemctl show -P InvocationID {UNITS[group]}")
            for group in groups or UNITS
            for host in self.controller.group(group)
        }

    def _running_setting(self, name, group=MEMBERS):
        """Return a variable of the running daemons, by host."""
        file = f"/proc/$(systemctl show -P MainPID {UNITS[group]})/environ"
        values = self._on_each(f"sed -zn 's/^RAFTOS_{name}=//p' {file}", group)
        return {host: value.rstrip("\0") for host, value in values.items()}

    def _wait_for_rotation(self, stage):
        wait_until(
            f"the rotation is at {stage}", lambda: self.controller.status()["rotation"] == stage, poll_s=1
        )

    def _saved_secret(self):
        return (self.controller.credentials / "secret").read_text().strip()

    def _assert_secret_is_saved(self):
        assert set(self._on_each("cat /etc/raftos/secret", MEMBERS).values()) == {self._saved_secret()}

    def _backup_ids(self):
        """Return the ids of the backups, the oldest first."""
        command = ("backup", "ls", self.hosts.backups, "-o", "jsonl")
        listed = self.controller.raftos(*command, RAFTOS_BACKUP_PASSPHRASE=PASSPHRASE)
        return [json.loads(line)["id"] for line in listed.splitlines()]


if __name__ == "__main__":
    folder = Path(sys.argv[1]).resolve()
    steps = Steps(Hosts(folder, folder / "kept"))
    for step in sys.argv[2:]:
        print(step, flush=True)
        getattr(steps, step)()
