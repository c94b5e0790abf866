"""Sampling of the host's load."""

from __future__ import annotations

from raftos.agent.load_sampler import LoadSampler


def test_load_figures_are_in_range() -> None:
    probe = LoadSampler()
    probe.sample()
    load = probe.load()
    assert list(load)[:3] == ["tasks_running", "cpu_percent", "memory_percent"]
    assert load["received_bytes_per_s"] >= 0
    assert 0 <= load["daemon_percent"] <= 100
    assert load["tasks_running"] == 0
    assert 0 <= load["cpu_percent"] <= 100
    assert 0 < load["memory_percent"] <= 100


def test_daemon_cpu_is_capped_when_a_tick_falls_in_a_short_interval(monkeypatch) -> None:
    monkeypatch.setattr("psutil.Process.cpu_percent", lambda self, interval: 1e6)
    assert LoadSampler().load()["daemon_percent"] == 100


def test_load_returns_a_copy_of_the_last_sample() -> None:
    probe = LoadSampler()
    probe.load()["tasks_running"] = 7
    assert probe.load()["tasks_running"] == 0
