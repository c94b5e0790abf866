"""Which context is current with the variables that a local cluster gives to its tasks."""

import pytest

from raftos.client import contexts
from raftos.common.local_cluster import ENDPOINTS_VARIABLE, TEST_HOME_VARIABLE, task_variables
from raftos.errors import InvalidInput

LOCAL = "http://127.0.0.1:1"
REAL = "http://127.0.0.1:2"


@pytest.fixture(autouse=True)
def saved_contexts(tmp_path, monkeypatch):
    monkeypatch.delenv("RAFTOS_HOME", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv(ENDPOINTS_VARIABLE, LOCAL)
    contexts.put("dev", contexts.Context((LOCAL,), "admin", "dev"))
    contexts.put("real", contexts.Context((REAL,), "admin", "real"))


def test_task_gets_a_context_of_its_own_cluster():
    assert contexts.resolve().context == "dev"
    contexts.put("ann", contexts.Context((LOCAL,), "ann", "dev"))
    assert contexts.resolve().context == "ann"


def test_task_may_choose_another_cluster(tmp_path, monkeypatch):
    assert contexts.resolve(context="real").endpoints == (REAL,)
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / "raftos"))
    assert contexts.resolve().endpoints == (REAL,)


def test_task_of_a_test_finds_no_context(tmp_path, monkeypatch):
    monkeypatch.setenv(TEST_HOME_VARIABLE, str(tmp_path / "tasks"))
    for name, value in task_variables(is_own_user=True).items():
        monkeypatch.setenv(name, value)
    with pytest.raises(InvalidInput):
        contexts.resolve(context="real")
