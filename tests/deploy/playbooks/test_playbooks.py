"""The commands of the Ansible guide, over SSH, against Debian containers that run systemd."""

import pytest

from tests.deploy.playbooks.steps import SEED, Steps
from tests.deploy.ssh_hosts import NAMES

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(5400)]


@pytest.fixture
def steps(hosts):
    yield Steps(hosts)
    hosts.discard(*NAMES)


def test_user_with_sudo_creates_a_cluster_from_the_built_collection(steps):
    steps.create()
    steps.rotate_with_vault()
    steps.stop_all_members()
    steps.judge()
    steps.lose_all_data()


def test_adopted_release_is_upgraded_changed_and_restored(hosts, steps):
    changes = [
        steps.replace_dead_member,
        steps.replace_agent,
        steps.wipe,
        steps.change_settings,
        steps.rotate,
        steps.reboot,
    ]
    steps.random.shuffle(changes)
    hosts.build_release()
    steps.install_release()
    for step in (steps.adopt, steps.schedule_backups, *changes, steps.restore):
        print(f"PLAYBOOKS_SEED={SEED}: {step.__name__}", flush=True)
        step()
        steps.judge()
    steps.lose_all_data()
