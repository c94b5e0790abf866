"""Reads a test member's warnings and metrics."""

from tests.unit.api.harness import TOKEN


async def requests_served(api):
    lines = (await api.get("/metrics")).body.decode().splitlines()
    return sum(
        float(each.split()[-1]) for each in lines if each.startswith("raftos_http_request_seconds_count")
    )


async def warned(api, name, who=TOKEN):
    status = (await api.get("/v1/status", authorization=f"Bearer {who}")).json
    assert status["alarms"] == []
    found = [each["message"] for each in status["warnings"] if each["alarm"] == name]
    if who == TOKEN:
        assert (f'warning="{name}"'.encode() in (await api.get("/metrics")).body) == bool(found)
    return found
