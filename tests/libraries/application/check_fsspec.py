"""fsspec's own test suite for file systems."""

import fsspec
import pytest
from fsspec.tests import abstract

from raftos.testing import Cluster


class TestRaftos(
    abstract.AbstractFixtures,
    abstract.AbstractCopyTests,
    abstract.AbstractGetTests,
    abstract.AbstractOpenTests,
    abstract.AbstractPipeTests,
    abstract.AbstractPutTests,
):
    @pytest.fixture(scope="class")
    @classmethod
    def fs(cls):
        with Cluster(1):
            yield fsspec.filesystem("raftos")

    @pytest.fixture
    def fs_path(self):
        return "/suite"
