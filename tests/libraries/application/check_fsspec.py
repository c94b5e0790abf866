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


def test_caching_url_follows_the_current_cluster():
    def write(text):
        with fsspec.open("simplecache::raftos:///a", "wb") as file:
            file.write(text)

    with Cluster(1) as outer:
        write(b"outer")
        with Cluster(1) as inner:
            write(b"inner")
            assert [each.client().files.cat("/a") for each in (outer, inner)] == [b"outer", b"inner"]
