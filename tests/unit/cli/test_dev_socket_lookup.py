"""A simulated partition identifies a caller's socket without reading the host's tables."""

import os
import socket

import pytest

from raftos.dev.daemon.socket_lookup import CLOSED, find_inode, query_kernel, search_tables


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield listening


@pytest.mark.parametrize("find", [query_kernel, search_tables])
@pytest.mark.parametrize("host", ["127.0.0.1", "::ffff:127.0.0.1"])
def test_caller_is_found_until_it_closes(listener, find, host):
    own = listener.getsockname()
    with socket.create_connection((host, own[1])) as caller:
        accepted, address = listener.accept()
        with accepted:
            assert find(address, own) == os.fstat(caller.fileno()).st_ino
            caller.close()
            assert find(address, own) == CLOSED


def test_missing_socket_causes_no_search(listener, monkeypatch):
    monkeypatch.delattr("raftos.dev.daemon.socket_lookup.search_tables")
    assert find_inode(("127.0.0.1", 0), listener.getsockname()) is None
