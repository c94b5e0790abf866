from tests.unit.client.conftest import file_cluster as file_cluster
from tests.unit.client.conftest import home as home
from tests.unit.client.conftest import memory_cluster as memory_cluster
