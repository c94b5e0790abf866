"""An operator's mistakes and mishaps, as further steps.

They can run on hosts that stay up, like those of `steps.py`:

    python -m tests.deploy.playbooks.mistakes FOLDER create_after_mistakes apply_settings_twice
"""

import json
import re
import shutil
import socket
import sys
import threading
import zipfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import yaml

from tests.deploy.playbooks.controller import AGENTS, MEMBERS, documented
from tests.deploy.playbooks.steps import CREATE_TOKEN, FIRST_MEMBERS, LOGIN, SITE, VERBOSE, Steps
from tests.deploy.ssh_hosts import BACKUPS, Hosts
from tests.deploy.tools import output, program
from tests.waiting import wait_until

STAGING = "ansible-playbook -i staging.yml raftos.cluster"
STAGING_RAFTOS = "RAFTOS_SEEDS=db4 RAFTOS_SECRET_FILE=/etc/raftos/secret raftos"
FOOTPRINT = """
find /etc/raftos /opt/* /usr/local/lib/systemd /usr/local/bin -maxdepth 3 -printf '%p %T@\\n' 2>&1 || true
getent passwd raftos || true
systemctl show --property=InvocationID,UnitFileState raftos raftos-agent
"""
SMALL_DISK = """
mkdir -p /small /opt/raftos-builds /var/lib/raftos
mount -t tmpfs -o size=2g,mode=755 tmpfs /small
mkdir /small/builds /small/data
mount --bind /small/builds /opt/raftos-builds
mount --bind /small/data /var/lib/raftos
"""
LEAVE_FREE = "rm -f /small/fill; fallocate -l $(($(df -m --output=avail /small | tail -1) - {}))M /small/fill"
TARGET = f"{BACKUPS}/target"
LOCK = "raftos-ansible"


class Mistakes(Steps):
    def create_after_mistakes(self):
        """The addresses come from facts, and pip's index from the inventory."""
        self._start_over("root")
        self.hosts.install(*self.controller.group(MEMBERS, AGENTS))
        self.controller.install_collection()
        shutil.copytree(self.hosts.wheels, self.hosts.backups / "index")
        self.controller.set_variables(
            raftos_package=str(self._wheel()),
            raftos_install_environment={"PIP_NO_INDEX": "true", "PIP_FIND_LINKS": f"{BACKUPS}/index"},
            raftos_address="{{ ansible_facts.hostname }}.invalid",
        )
        create = documented("raftos_create")
        self._assert_rejected(create, "cannot resolve db2.invalid", "raftos_address")
        assert "no member was reached" in self.controller.run(f"{SITE} -e ansible_user=absent", fails=True)
        self.controller.set_variables(raftos_address="{{ ansible_facts.hostname }}")
        assert "db2: db2:4001" in self.controller.run(create)
        self.controller.run(LOGIN)
        self.application.sign_up(self.controller.raftos(*CREATE_TOKEN))
        self.application.store_file()

    def misspell_variables(self):
        self._assert_rejected(f"{SITE} -e raftos_members_settings=x", "but not raftos_member_settings")
        shown = self.controller.run(f"{SITE} -e raftos_team=storage -e raftos_packages=x")
        assert "raftos_team is not a variable" in shown
        assert "nothing to do" in shown

    def write_odd_templates(self):
        """The addresses need facts, which a setting that only tests for them does not get."""
        guarded = {"log_level": "{{ 'debug' if ansible_facts.hostname is defined else none }}"}
        broken = {"https_proxy": "http://ann:hunter{#2@proxy"}
        file = self.controller.home / "odd.yml"
        file.write_text(yaml.safe_dump({"raftos_member_settings": guarded}))
        assert "nothing to do" in self.controller.run(f"{SITE} --check -e @{file}")
        file.write_text(yaml.safe_dump({"raftos_install_environment": broken}))
        shown = self.controller.run(f"{SITE} --check -e @{file} -vvv", fails=True)
        assert "!unsafe" in shown
        assert "hunter" not in shown

    def read_hostvars(self):
        """A guard on `hostvars` keeps its default."""
        file = self.controller.home / "odd.yml"
        command = f"{SITE} --check -e level=debug -e @{file}"
        guarded = {"log_level": "{{ hostvars[inventory_hostname].level | default(none) }}"}
        file.write_text(yaml.safe_dump({"raftos_member_settings": guarded}))
        assert "nothing to do" in self.controller.run(command)
        unguarded = {"log_level": "{{ hostvars[inventory_hostname].level }}"}
        file.write_text(yaml.safe_dump({"raftos_member_settings": unguarded}))
        assert "adds RAFTOS_LOG_LEVEL" in self.controller.run(command)

    def import_the_playbook(self):
        """Its `vars` are evaluated for each host, but make no request."""
        variables = {"raftos_backup": {"host": "db1", "target": TARGET}}
        variables["raftos_agent_settings"] = {"labels": {"rack": "rack-{{ inventory_hostname }}"}}
        command = self._write_wrapper(variables)
        shown = self.controller.run(command)
        assert "w1: adds RAFTOS_LABELS" in shown
        for host, labels in self._running_setting("LABELS", AGENTS).items():
            assert json.loads(labels) == {"rack": f"rack-{host}"}
        self.hosts.run("db1", "systemctl is-active raftos-backup.timer")
        self.controller.set_variables(**variables)
        assert "use -e" in self.controller.run(self._write_wrapper({"raftos_enable_level": True}), fails=True)

    def copy_the_inventory(self):
        """A staging cluster's inventory still lists an agent of this one. No playbook touches that."""
        self._write_staging(raftos_backup=None)
        self.hosts.install("db4")
        self.hosts.run("db4", SMALL_DISK)
        with self.application.computing(), self._unchanged("w1"):
            shown = self.controller.run(f"{STAGING}.site -e raftos_create=true")
            assert "the agent on w1 is part of another cluster" in shown
            assert "another cluster" in self.controller.run(f"{STAGING}.reboot --limit w1", fails=True)
            assert "another cluster" in self.controller.run(f"{STAGING}.remove -e raftos_remove=w1")

    def upgrade_on_a_full_disk(self):
        """Follows `copy_the_inventory`, whose member has a small disk."""
        upgrade = f"{STAGING}.site -e raftos_allow_downtime=true -e raftos_package={self._other_wheel()}"
        self.hosts.run("db4", LEAVE_FREE.format(400))
        self._assert_rejected(upgrade, "above the member's reserve", hosts=["db4"])
        builds = self.hosts.run("db4", "ls /opt/raftos-builds")
        self.hosts.run("db4", "mkdir /opt/raftos-builds/unused-py3.11")
        self.hosts.run("db4", "fallocate -l 300M /opt/raftos-builds/unused-py3.11/file")
        no_index = json.dumps({"raftos_install_environment": {"PIP_NO_INDEX": "true"}})
        self.hosts.run("db4", LEAVE_FREE.format(400))
        assert "pip install" in self.controller.run(f"{upgrade} -e '{no_index}'", fails=True)
        assert self.hosts.run("db4", "ls /opt/raftos-builds") == builds
        self.hosts.run("db4", f"{STAGING_RAFTOS} kv put room enough")

    def drill(self):
        """Restore this cluster's backup elsewhere, paused. Follows `import_the_playbook`."""
        backup_ids = self._backup_ids()
        restore = self._prepare_restore()
        with self._unchanged("w1"):
            self.controller.run(f"{restore} -e raftos_restore_paused=true")
            assert "no backup timer" in self.controller.run(f"{STAGING}.site")
        assert json.loads(self.hosts.run("db4", f"{STAGING_RAFTOS} status -o json"))["restore"] == "paused"
        self.hosts.run("db4", "test ! -e /usr/local/lib/systemd/system/raftos-backup.timer")
        assert self._backup_ids() == backup_ids
        self.hosts.discard("db4")

    def restore_onto_new_names(self):
        """The agents of a lost cluster follow it. Only `move_a_former_name` can follow this step."""
        self.hosts.power_off(*FIRST_MEMBERS)
        self.controller.run(self._prepare_restore())
        self._assert_agent_serves_the_copy()
        self.hosts.run("db4", "systemctl is-active raftos-backup.timer")

    def move_a_former_name(self):
        """An agent that has missed the restore calls a former member's name, which now leads to db4."""
        addresses = self.hosts.addresses
        self.hosts.run(
            "w1",
            f"""systemctl stop raftos-agent
            names=$(sed 's/^{addresses["db1"]}\\s/{addresses["db4"]} /' /etc/hosts)
            echo "$names" > /etc/hosts
            getent hosts db1 | grep {addresses["db4"]}
            sed -i s/db4/db1/ /etc/raftos/agent
            cd /var/lib/raftos-agent/member/data/agent
            sed -i -E 's/("current": ?")/\\1former/' output-clusters.json
            grep former output-clusters.json""",
        )
        assert "another cluster" not in self.controller.run(f"{STAGING}.site")
        self.hosts.run("w1", "systemctl is-active raftos-agent")
        self._assert_agent_serves_the_copy()

    def _assert_agent_serves_the_copy(self):
        nodes = json.loads(self.hosts.run("db4", f"{STAGING_RAFTOS} status -o json"))["nodes"]
        assert {node["name"] for node in nodes if node["state"] == "alive"} == {"db4", "w1-agent"}

    def apply_settings_twice(self, rounds=5):
        """Two controllers apply different settings at once."""
        with self.application.writing(), self._at_most_one_member_down():
            for number in range(rounds):
                self._run_together(self._set_entries(20_000 + number), self._set_entries(30_000 + number))
        assert LOCK not in self.controller.raftos("lock", "show")

    def reboot_during_a_change(self):
        """The reboot waits for a killed run's lock for longer than its timeout, and says so."""
        held = json.loads(
            self.controller.raftos("lock", "acquire", LOCK, "--ttl=1h", "--owner=killed", "-ojson")
        )
        reboot = f"{documented('cluster.reboot')} --limit db2 -e raftos_timeout_s=100"
        notice = f"db2: waiting for the lock {LOCK}: another run holds it, as killed"
        with self.application.writing(), self._at_most_one_member_down(), ThreadPoolExecutor() as pool:
            runs = pool.submit(self._run_together, reboot, f"{self._set_entries(40_000)} --limit db1")
            try:
                wait_until(notice, lambda: self.controller.has_shown(notice), limit_s=300, poll_s=1)
            finally:
                self.controller.raftos("lock", "renew", LOCK, f"--token={held['token']}", "--ttl=105s")
            runs.result()
        assert LOCK not in self.controller.raftos("lock", "show")

    def finish_a_rotation_elsewhere(self):
        """The second command runs in a job that has none of the first one's files."""
        old_secret = self._saved_secret()
        self.controller.run(f"{documented('rotate_secret')} -e raftos_credentials_dir=job {VERBOSE}")
        shutil.rmtree(self.controller.home / "job")
        self.controller.run(f"{documented('raftos_retire_old_secret')} {VERBOSE}")
        assert self._saved_secret() != old_secret
        self._assert_secret_is_saved()
        self._on_each("test ! -e /etc/raftos/secret.rotation", MEMBERS)
        self.controller.assert_not_shown([])

    def change_python(self):
        """A host gets another minor version of Python, under its running daemons."""
        prefix = self.hosts.backups / "python"
        output(
            program("micromamba"), "create", "-qy", "-p", prefix, "-c", "conda-forge", "python=3.12", "pip"
        )
        index = self.hosts.backups / "index"
        pins = Path(__file__).parents[3] / "deploy/ansible/constraints.txt"
        download = ("-m", "pip", "wheel", "-q", "-f", index, "-w", index, "-c", pins, f"{self._wheel()}[all]")
        output(prefix / "bin/python", *download)
        self.hosts.run("db3", f"ln -s {BACKUPS}/python/lib/python3.12 /usr/lib/")
        self.hosts.run("db3", f"ln -sf {BACKUPS}/python/bin/python3.12 /usr/bin/python3")
        assert "cluster.site first" in self.controller.run(documented("cluster.reboot"), fails=True)
        with self.application.writing(), self._at_most_one_member_down():
            shown = self.controller.run(SITE)
        assert re.search(r"db3: replaces the build \S+-py3.11 with \S+-py3.12", shown)

    def _backup_ids(self):
        listed = self.controller.raftos("backup", "ls", self.hosts.backups / "target", "-o", "jsonl")
        return [json.loads(line)["id"] for line in listed.splitlines()]

    def _wheel(self):
        [wheel] = self.hosts.wheels.glob("raftos_cluster-*")
        return wheel

    def _other_wheel(self):
        wheel = shutil.copy(self._wheel(), self.controller.home)
        with zipfile.ZipFile(wheel, "a") as files:
            files.writestr("raftos/patch.txt", "")
        return wheel

    def _write_wrapper(self, variables):
        plays = [{"import_playbook": "raftos.cluster.site", "vars": variables}]
        (self.controller.home / "wrapper.yml").write_text(yaml.safe_dump(plays))
        return SITE.replace("raftos.cluster.site", "wrapper.yml")

    def _write_staging(self, **variables):
        inventory = yaml.safe_load((self.controller.home / "hosts.yml").read_text())
        inventory["all"]["vars"].update(variables)
        inventory[MEMBERS]["hosts"] = {"db4": None}
        inventory[AGENTS]["hosts"] = {"w1": None}
        (self.controller.home / "staging.yml").write_text(yaml.safe_dump(inventory))

    def _prepare_restore(self):
        """Install db4, and return the command that restores the newest backup onto it."""
        self._write_staging(raftos_backup={"host": "db4", "target": TARGET})
        credentials = self.controller.credentials.with_name("staging")
        shutil.rmtree(credentials, ignore_errors=True)
        credentials.mkdir()
        shutil.copy(self.controller.credentials / "secret", credentials)
        self.hosts.install("db4")
        return f"{STAGING}.site -e raftos_restore={self._backup_ids()[-1]}"

    def _set_entries(self, count):
        return f"{SITE} -e '{json.dumps({'raftos_member_settings': {'lagging_entries': count}})}'"

    def _run_together(self, *commands):
        with ThreadPoolExecutor() as pool:
            return list(pool.map(self.controller.run, commands))

    def _assert_rejected(self, command, *causes, hosts=None):
        with self._unchanged(*hosts or self.controller.group(MEMBERS, AGENTS)):
            for option in ("--check", ""):
                shown = self.controller.run(f"{command} {option}", fails=True)
                for cause in ("Nothing was changed", *causes):
                    assert cause in shown, shown[-5_000:]

    @contextmanager
    def _unchanged(self, *hosts):
        before = [self.hosts.run(host, FOOTPRINT) for host in hosts]
        yield
        assert [self.hosts.run(host, FOOTPRINT) for host in hosts] == before

    @contextmanager
    def _at_most_one_member_down(self):
        has_ended = threading.Event()
        addresses = [self.hosts.addresses[host] for host in self.controller.group(MEMBERS)]

        def watch():
            counts = set()
            while not has_ended.wait(0.2):
                counts.add(sum(map(_is_closed, addresses)))
            return counts

        with ThreadPoolExecutor() as pool:
            counts = pool.submit(watch)
            try:
                yield
            finally:
                has_ended.set()
        assert counts.result() == {0, 1}


def _is_closed(address):
    with socket.socket() as probe:
        probe.settimeout(0.5)
        return probe.connect_ex((address, 4001)) != 0


if __name__ == "__main__":
    folder = Path(sys.argv[1]).resolve()
    steps = Mistakes(Hosts(folder, folder / "kept"))
    for step in sys.argv[2:]:
        print(step, flush=True)
        getattr(steps, step)()
