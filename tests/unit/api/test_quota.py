"""Quotas over HTTP: rejected writes, the alarm, the gauges, and readiness."""

from __future__ import annotations

from pathlib import Path

from tests.unit.api.harness import Api, run

MIB = 1024 * 1024


async def fill(api: Api) -> None:
    """Set the state's quota to 1 MiB, and write slightly more than that."""
    limited = await api.post("/v1/quota/set", {"name": "state.bytes", "most": MIB})
    assert limited.json == {"name": "state.bytes", "value": 0, "most": MIB}
    for number in range(2):
        assert (await api.post("/v1/kv/put", {"key": f"k{number}", "value": "v" * (MIB // 2)})).status == 200


def test_full_state_rejects_only_growing_writes(tmp_path: Path) -> None:
    """In a batch this applies per item, and a delete frees space for the next item."""

    async def scenario(api: Api) -> None:
        await fill(api)
        refused = await api.post("/v1/kv/put", {"key": "a", "value": ""})
        assert refused.status == 507
        assert refused.code == "no_space"
        assert "delete something" in refused.message
        put = {"command": {"type": "kv.put", "key": "a", "value": b""}}
        delete = {"command": {"type": "kv.delete", "key": "k0"}}
        get = {"query": {"type": "kv.get", "key": "k1"}}
        first, deleted, second, got = await api.batch([put, delete, put, get])
        assert first["error"]["code"] == "no_space"
        assert not first["error"]["retryable"]
        assert "ok" in deleted
        assert "ok" in second
        assert got["ok"]["value"] == b"v" * (MIB // 2)

    run(tmp_path, scenario)


def test_full_state_raises_nospace_but_stays_ready(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        assert (await api.get("/v1/status")).json["alarms"] == []
        await fill(api)
        [alarm] = (await api.get("/v1/status")).json["alarms"]
        assert alarm["alarm"] == "NOSPACE"
        assert "state.bytes" in alarm["message"]
        for member in api.members.values():
            assert [each.alarm for each in (await member.status()).alarms] == ["NOSPACE"]
        assert (await api.get("/readyz")).status == 200
        await api.post("/v1/kv/delete", {"key": "k0"})
        assert (await api.get("/v1/status")).json["alarms"] == []

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_quotas_are_exported_as_gauges(tmp_path: Path) -> None:
    """Internal tallies are not exported."""

    async def scenario(api: Api) -> None:
        await fill(api)
        lines = (await api.get("/metrics")).body.decode().splitlines()
        assert 'raftos_tally{name="kv.keys"} 2.0' in lines
        assert 'raftos_tally_limit{name="state.bytes"} 1.048576e+06' in lines
        assert not [line for line in lines if "events.dropped" in line]

    run(tmp_path, scenario)
