"""Alarms as reported by the status, `/readyz` and the metrics, and the scan of a member's own state."""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace
from structlog.testing import capture_logs

from raftos.member.health.alarm_log import AlarmLog
from raftos.member.health.alarms import NAMES
from raftos.member.health.reports import Reading
from raftos.node.scan import Scanner
from raftos.rpc.base import MEMBER
from raftos.state import storage
from raftos.state.domains import kv
from tests.unit.api.harness import Api, run


async def gauges(api: Api) -> dict[str, float]:
    """Scrape `/metrics`, and return the alarm gauges by name."""
    lines = (await api.get("/metrics")).body.decode().splitlines()
    rows = [line.split() for line in lines if line.startswith("raftos_alarm{")]
    return {name.split('"')[1]: float(value) for name, value in rows}


def test_every_alarm_has_a_gauge_even_when_inactive(tmp_path: Path) -> None:
    """The leader raises alarms about other members after polling them."""

    async def scenario(api: Api) -> None:
        assert await gauges(api) == dict.fromkeys(NAMES, 0.0)
        api.cluster.cut("id-n3")
        await api.member.monitor.receive()
        assert await gauges(api) == {name: float(name == "NO_SPARE") for name in NAMES}

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_corrupt_member_reports_it_and_serves_no_requests(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        await api.post("/v1/kv/put", {"key": "a", "value": "1"})
        api.member.distrust("the test says so")
        ready = await api.get("/readyz")
        assert ready.status == 503
        assert ready.code == "not_ready"
        assert "raftos dev rejoin" in ready.message
        for target in ("/v1/kv/get?key=a", "/v1/kv/get?key=a&consistency=stale"):
            refused = await api.get(target)
            assert refused.status == 503
            assert refused.code == "not_ready"
        refused = await api.post("/v1/kv/put", {"key": "a", "value": "2"})
        assert refused.status == 503
        assert refused.code == "not_ready"
        assert (await gauges(api))["CORRUPT"] == 1.0
        [alarm] = (await api.get("/v1/status")).json["alarms"]
        assert alarm["alarm"] == "CORRUPT"
        assert alarm["node"] == "n1"

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_scan_detects_corrupt_pages_and_accepts_a_healthy_state(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        for number in range(200):
            await api.member.submit(MEMBER, [(None, kv.Put(f"k{number}", bytes(500)))], 2.0**40)
        scanning = Scanner(api.member)
        await scanning.scan()
        assert api.member.not_ready() is None
        api.machine.checkpoint()
        api.sound = False
        _corrupt(tmp_path / "n1" / storage.FILE_NAME)
        await scanning.scan()
        assert "is damaged" in (api.member.lost or "")
        assert (await api.get("/readyz")).status == 503

    run(tmp_path, scenario)


def _corrupt(file: Path) -> None:
    """Overwrite every second page with garbage, except the first pages, which hold the schema."""
    with file.open("r+b") as opened:
        size = file.stat().st_size
        for start in range(4096 * 8, size, 8192):
            opened.seek(start)
            opened.write(b"\xa5" * 4096)


def test_metrics_name_the_member_its_links_and_its_lag(tmp_path):
    async def scenario(api):
        await api.member.monitor.receive()
        api.cluster.cut("id-n3")
        await api.post("/v1/kv/put", {"key": "a", "value": "1"})
        await api.member.monitor.receive()
        api.restore_problems["n1"] = "the bucket is gone"
        lines = (await api.get("/metrics")).body.decode().splitlines()
        assert 'raftos_node_alarm{alarm="TROUBLE",node="n1"} 1.0' in lines
        assert 'raftos_link_up{link="n1 and n2",node="n1"} 1.0' in lines
        assert 'raftos_link_up{link="n1 and n3",node="n1"} 0.0' in lines
        assert 'raftos_replication_lag_entries{node="n2"} 0.0' in lines
        assert 'raftos_replication_lag_entries{node="n3"} 1.0' in lines

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def logged(log):
    with capture_logs() as lines:
        log.update()
    return [(each["event"], each["alarm"], each["node"]) for each in lines]


def test_alarm_is_logged_once_as_it_begins_and_ends(tmp_path):
    async def scenario(api):
        log = AlarmLog(api.member)
        api.restore_problems["n1"] = "one reason"
        assert logged(log) == [("alarm began", "TROUBLE", "n1")]
        api.restore_problems["n1"] = "another reason"
        assert logged(log) == []
        api.restore_problems["n1"] = None
        assert logged(log) == [("alarm ended", "TROUBLE", "n1")]

    run(tmp_path, scenario)


def test_alarm_that_cannot_be_observed_is_not_logged_as_ended(tmp_path):
    async def scenario(api):
        log = AlarmLog(api.member)
        monitor = api.member.monitor
        readings = await monitor.readings()
        readings["id-n3"] = Reading(replace(readings["id-n3"].report, slow_sync_ms=300))
        monitor.lag_tracker.note(readings, 0, monitor.member_ids())
        assert logged(log) == [("alarm began", "SLOW_DISK", "n3")]
        api.cluster.cut("id-n3")
        await monitor.receive()
        assert logged(log) == [("alarm began", "NO_SPARE", None)]
        monitor.lag_tracker.forget()
        assert "alarm ended" not in [event for event, _, _ in logged(log)]

    run(tmp_path, scenario, names=["n1", "n2", "n3"])
