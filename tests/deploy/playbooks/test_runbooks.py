"""A cluster that `site` has upgraded from the last release survives the omission of a step of the guide."""

import pytest

from tests.deploy.playbooks.runbooks import Runbooks

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]


def test_omission_ends_in_an_error_an_alarm_or_all_data(hosts):
    hosts.build_release()
    steps = Runbooks(hosts)
    steps.install_release()
    steps.adopt()
    steps.break_the_schedule()
    steps.install_two_builds()
    steps.repair_the_schedule()
    steps.practise_a_restore()
    steps.remove_a_host_with_a_volume()
    steps.restore_with_omissions()
    steps.remove_the_backup_host()
    steps.abandon_a_volume()
