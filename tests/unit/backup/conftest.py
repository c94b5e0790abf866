import pytest

from raftos import Client
from tests.unit.client.conftest import file_cluster as file_cluster
from tests.unit.client.conftest import home as home
from tests.unit.client.conftest import memory_cluster as memory_cluster


@pytest.fixture
def client(file_cluster):
    with Client() as opened:
        yield opened


@pytest.fixture
def target(tmp_path):
    return tmp_path / "target"
