"""The manual's recipe for three hosts, word for word, in Debian containers that run systemd and sshd."""

import json

import pytest

from tests.deploy.containers import ROOT, SOURCES
from tests.deploy.recipe import upgrade_of_one_host
from tests.deploy.systemd_hosts import BLOCKS, HOSTS, follow_to_result, run_on, three_hosts
from tests.deploy.tools import output

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]


@pytest.fixture
def hosts(tmp_path, request):
    archive = tmp_path / "clone.tar"
    output("tar", "-C", ROOT, "-cf", archive, "--exclude=__pycache__", *SOURCES, "deploy/systemd")
    with three_hosts(tmp_path, request.config.cache.mkdir("debian"), archive, BLOCKS[0]) as engine:
        yield engine


def test_recipe_ends_with_a_result_a_restored_backup_and_a_new_version(hosts):
    def run(script, *names, user="root"):
        return run_on(hosts, variables + script if user == "root" else script, *names, user=user)

    def nodes():
        return json.loads(hosts.podman("exec", "db1", "sh", "-c", f"{variables}raftos status -o json"))[
            "nodes"
        ]

    result, backup, stop, restore, read, content = BLOCKS[8:]
    variables = follow_to_result(hosts)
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
