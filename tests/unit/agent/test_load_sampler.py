"""The load of this machine."""

from __future__ import annotations

from raftos.agent.load_sampler import LoadSampler


def test_the_load_has_its_figures_in_range() -> None:
    """The shape that status shows; percent are 0 to 100."""
    probe = LoadSampler()
    probe.sample()
    load = probe.load()
    assert list(load)[:3] == ["tasks_running", "cpu_percent", "memory_percent"]
    assert load["received_bytes_per_s"] >= 0
    assert 0 <= load["daemon_percent"] <= 100
    assert load["tasks_running"] == 0
    assert 0 <= load["cpu_percent"] <= 100
    assert 0 < load["memory_percent"] <= 100


def test_asking_for_the_load_does_not_measure() -> None:
    """The last sample is given, as a copy."""
    probe = LoadSampler()
    probe.load()["tasks_running"] = 7
    assert probe.load()["tasks_running"] == 0
