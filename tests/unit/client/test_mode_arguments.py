"""An argument that selects a mode rejects an unknown value."""

import msgspec
import pytest

from raftos.client import Client
from raftos.client.fanout import FanOut
from raftos.errors import InvalidInput

ODD = "odd"
CALLS = (
    lambda client: client.access.check("user:a", ODD, "files:/a"),
    lambda client: client.access.create_personal_token(ODD),
    lambda client: client.access.create_token(role=ODD),
    lambda client: client.access.put_user("a", role=ODD),
    lambda client: client.files.open("/a", ODD),
    lambda client: client.machines.processes(sort=ODD),
    lambda client: client.services.run("a", ["true"], tls=True, reload_signal=ODD),
    lambda client: client.sessions.open(access=ODD),
    lambda client: client.sessions.open(app=ODD),
    lambda client: client.tasks.submit(["echo", "{}"], items=["a"], quote=ODD),
    lambda client: client.tasks.submit(["true"], access=ODD),
    lambda client: client.tasks.submit(["true"], stop_signal=ODD),
    lambda client: client.tasks.submit(["true"], stop_target=ODD),
    lambda client: client.triggers.add("a", ["true"], alarm=ODD),
    lambda client: client.triggers.add("a", ["true"], cron="@daily", catch_up=ODD),
    lambda client: client.triggers.add("a", ["true"], cron="@daily", overlap=ODD),
    lambda client: client.usage.report(ODD),
    lambda client: list(client.tasks.list(kind=ODD)),
    lambda client: list(client.tasks.list(state=ODD)),
    lambda _: FanOut(merge=ODD).required(1),
    lambda _: FanOut(need=ODD).required(1),
)


def test_unknown_values_are_rejected_by_name(cluster):
    with Client() as client:
        for call in CALLS:
            with pytest.raises((InvalidInput, msgspec.ValidationError), match=f"(?i)'{ODD}'"):
                call(client)
