"""The manual's recipe for three hosts, word for word, in Debian containers that run systemd and sshd."""

import json

import pytest

from tests.deploy.containers import ROOT, SOURCES
from tests.deploy.recipe import recipe_blocks, upgrade_of_one_host
from tests.deploy.systemd_hosts import BLOCKS, HOSTS, follow_to_result, run_on, three_hosts
from tests.deploy.tools import output

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]
LEAVE, DELETE_PROGRAM, DELETE_DATA = recipe_blocks("install.md", "Uninstall")
# These hosts follow the recipe, so one gets stand-ins for the files that only the Ansible collection adds.
ANSIBLE_FILES = """
units=/usr/local/lib/systemd/system
mkdir -p /opt/raftos-builds/current /run/raftos-ansible $units/raftos.service.d
touch /run/raftos-ansible.lock /run/raftos-agent.ready $units/raftos.service.d/ansible.conf
printf '[Service]\\nType=oneshot\\nExecStart=/bin/true\\n' > $units/raftos-backup.service
printf '[Timer]\\nOnCalendar=03:00\\nPersistent=true\\n' > $units/raftos-backup.timer
printf '[Install]\\nWantedBy=timers.target\\n' >> $units/raftos-backup.timer
systemctl enable --now raftos-backup.timer
"""
# It skips the clone, the backup and Ann's client, which the section leaves.
LIST_REMAINS = r"""
find / \( -path /proc -o -path /sys -o -path /dev -o -path /root/raftos -o -path /mnt/backup \
    -o -path /home/ann \) -prune -o \( -name '*raftos*' -o -nouser \) -print -prune
grep raftos /etc/passwd /etc/group
systemctl list-units --all --no-legend 'raftos*'
systemctl list-unit-files --no-legend 'raftos*'
grep -lsz -e '/opt/rafto[s]' -e '^9999$' /proc/[0-9]*/cmdline
true
"""


@pytest.fixture
def hosts(tmp_path, request):
    archive = tmp_path / "clone.tar"
    output("tar", "-C", ROOT, "-cf", archive, "--exclude=__pycache__", *SOURCES, "deploy/systemd")
    with three_hosts(tmp_path, request.config.cache.mkdir("debian"), archive, BLOCKS[0]) as engine:
        yield engine


def test_recipe_ends_with_a_result_a_restored_backup_a_new_version_and_clean_hosts(hosts):
    def run(script, *names, user="root"):
        return run_on(hosts, variables + script if user == "root" else script, *names, user=user)

    def nodes():
        return json.loads(hosts.podman("exec", "db1", "sh", "-c", f"{variables}raftos status -o json"))[
            "nodes"
        ]

    result, backup, stop, restore, read, content = BLOCKS[8:]
    variables = follow_to_result(hosts)
    assert run("stat -c %a /etc/raftos/environment").split() == ["600"] * 3
    run(backup, "db1")
    run("raftos fs rm /home/ann/total.py", "db2", user="ann")
    run(stop)
    run("chown -R raftos /mnt/backup", "db1")
    run(restore)
    assert content in run(read, "db1")
    assert result in run("raftos run total.py", "db2", user="ann")
    run("""sed -i 's/^version = .*/version = "99.0.0"/' pyproject.toml""")
    [leader] = (node["name"] for node in nodes() if node["role"] == "leader")
    run(upgrade_of_one_host(), *HOSTS.keys() - {leader}, leader)
    run("systemctl restart raftos-agent")
    hosts.wait("exec", "db1", "sh", "-c", f"{variables}test $(raftos node ls | grep -cF 99.0.0) = 6")
    assert result in run("raftos run total.py", "db2", user="ann")
    run("raftos status --check", "db1")

    run(LEAVE + DELETE_PROGRAM + DELETE_DATA, "db3")
    assert hosts.podman("exec", "db3", "sh", "-c", LIST_REMAINS) == ""
    assert {node["name"] for node in nodes()}.isdisjoint({"db3", "db3-agent"})
    assert result in run("raftos run total.py", "db2", user="ann")

    run(ANSIBLE_FILES, "db1")
    run("raftos task submit --node db1-agent -- sleep 9999", "db1")
    hosts.wait("exec", "db1", "sh", "-c", "grep -qsz '^9999$' /proc/[0-9]*/cmdline")
    run(DELETE_PROGRAM + DELETE_DATA, "db1", "db2")
    for name in ("db1", "db2"):
        assert hosts.podman("exec", name, "sh", "-c", LIST_REMAINS) == ""
