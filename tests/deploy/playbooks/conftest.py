"""The hosts for the playbooks' tests."""

from contextlib import closing

import pytest

from tests.deploy.ssh_hosts import Hosts


@pytest.fixture(scope="module")
def hosts(tmp_path_factory, request):
    with closing(Hosts(tmp_path_factory.mktemp("ssh"), request.config.cache.mkdir("debian"))) as hosts:
        hosts.prepare()
        hosts.build_wheels()
        yield hosts
