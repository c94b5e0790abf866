"""A user, a token and a trigger of the last release, which name no policy and must outlast an upgrade."""

import json
from collections.abc import Callable

from tests.waiting import wait_until

PROMETHEUS_TOKEN = "raftos token create --role viewer --name prometheus"
"""The last release's recipe."""
ALERT = 'ALERTS{{alertstate="firing", alertname="RaftosTriggerFailed", trigger="{}"}}'
PASSWORD = "a-long-password"
LOGIN = f"""
unset RAFTOS_SECRET_FILE RAFTOS_SEEDS
export RAFTOS_HOME=$(mktemp -d)
echo {PASSWORD} | raftos login 127.0.0.1 --user ann --yes >&2
raftos token show
"""
CHECKS = 3
"""Before the upgrade, with the level held back, and with the level enabled."""


class OldAccess:
    """`run` runs a shell script on a member's host as an admin, and `query` asks Prometheus."""

    def __init__(self, run: Callable[[str], str], query: Callable[[str], list]) -> None:
        self._run = run
        self._query = query
        run(f"echo {PASSWORD} | raftos user put ann --role user")
        self._tokens = {
            "ann": run(LOGIN).strip(),
            "shop": run("raftos token create --role user --name shop").strip(),
        }
        # Each check needs a trigger that has not failed yet.
        self._triggers = [f"nightly-{number}" for number in range(CHECKS)]
        as_shop = f"RAFTOS_TOKEN={self._tokens['shop']} raftos"
        for name in self._triggers:
            run(f"{as_shop} trigger add {name} --cron @yearly --cpu 0.1 -- false")

    def check(self) -> None:
        """Both write a key outside their own names, and another trigger's failure fires the alert."""
        trigger = self._triggers.pop(0)
        for name, token in self._tokens.items():
            shown = self._run(
                f"export RAFTOS_TOKEN={token}\nraftos kv put docs/a 1 >&2\nraftos whoami -o json"
            )
            assert json.loads(shown)["name"] == name
        alert = ALERT.format(trigger)
        assert not self._query(alert)
        self._run(f"raftos trigger fire {trigger}")
        wait_until(alert, lambda: self._query(alert), limit_s=180, poll_s=2)

    def unconfirmed(self) -> list[str]:
        """Return the names of those that `status` warns of. The warning must not fail the members' check."""
        assert "UNCONFIRMED_ACCESS" in self._run("raftos status --check-members 2>&1")
        names = {f"token:{each['id']}": each["name"] for each in self._read("token ls")["items"]}
        return sorted(names.get(each, each) for each in self._read("policy ls")["unconfirmed"])

    def remove_triggers(self) -> None:
        """End their alarm, so that only the warning could fail `status --check`."""
        for each in self._read("trigger ls")["items"]:
            self._run(f"raftos trigger rm {each['name']}")
        self._run("timeout 120 sh -c 'until raftos status --check; do sleep 1; done'")

    def _read(self, command: str):
        return json.loads(self._run(f"raftos {command} -o json"))
