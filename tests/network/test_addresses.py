"""Hosts that were set up with `init` and `join` get other addresses, each in its own network namespace."""

import pytest

from tests.network.sites import MEMBERS, site
from tests.waiting import wait_until

__all__ = ["site"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(500)]


@pytest.mark.parametrize("prefix", ["10.77.0.", "fd77::"])
def test_hosts_reboot_with_new_addresses_one_after_another(site, prefix):
    for number, name in enumerate([*MEMBERS, "a1"], 1):
        site.set_address(name, f"{prefix}{number}")
    site.add_agent(site.create())
    for name, number in (("n3", 13), ("n1", 11 if ":" in prefix else 3), ("n2", 12), ("a1", 14)):
        if name == "a1":
            saved = site.folder / "a1/member/member.json"
            wait_until(
                "the agent has saved a new endpoint", lambda file=saved: f"{prefix}13" in file.read_text(), 60
            )
        site.power_off(name)
        site.set_address(name, address := f"{prefix}{number}")
        site.start(name)
        if name in MEMBERS:
            site.wait_for_address(name, address)
        site.check_work(name, address)


def test_agent_learns_a_new_address_without_its_periodic_refresh(site, monkeypatch):
    """A script can move all members between two refreshes."""
    endpoint = site.create()
    (site.folder / "sitecustomize.py").write_text(
        "import raftos.node.agent\nraftos.node.agent.REFRESH_MEMBERS_S *= 100\n"
    )
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", str(site.folder))
        site.add_agent(endpoint)
    site.power_off("n3")
    site.set_address("n3", "10.77.0.13")
    site.start("n3")
    site.wait_for_address("n3", "10.77.0.13")
    for name in ("member.json", "data/agent/endpoints.json"):
        saved = site.folder / "a1/member" / name
        wait_until(f"{name} has the address", lambda file=saved: "10.77.0.13" in file.read_text(), 30)


def test_running_member_follows_its_host_and_rejoins_there(site):
    site.create()
    site.power_off("n1")
    (site.folder / "n1/member/member.address").unlink()  # As in a directory of 0.5.0.
    site.run("n1", "start", "--prepare")
    site.set_address("n1", None)  # The daemon starts before DHCP has answered.
    site.start("n1")
    wait_until("it serves", lambda: (site.folder / "n1.log").read_text().count('"serving"') == 2, 60)
    for address in ("10.77.0.21", "10.77.0.1", "10.77.0.31"):
        site.set_address("n1", address)
        site.wait_for_address("n1", address)
    site.run("n2", "node", "remove", "n1", "--yes", "--force")
    assert site.daemons["n1"].wait(60) == 7
    assert "--rejoin" in (site.folder / "n1.log").read_text().splitlines()[-1]
    for address, options in (("10.77.0.41", ["--rejoin"]), ("10.77.0.51", [])):
        site.power_off("n1")
        site.set_address("n1", address)
        site.start("n1", *options)
        site.wait_for_address("n1", address)
    site.check_work("n1", address)


def warnings_of(status):
    return {(each["alarm"], each["node"]) for each in status["warnings"]}


def test_given_address_stays_and_is_reported_until_another_is_given(site):
    site.create(n3=("--advertise", "10.77.0.3"))
    site.power_off("n3")
    site.set_address("n3", "10.77.0.13")
    site.start("n3")
    site.wait("it is reported", lambda status: warnings_of(status) == {("NO_ENDPOINT", "n3")})
    site.run("n1", "status", "--check")
    assert "NO_ENDPOINT n3" in site.run("n1", "doctor")
    for options in (["--advertise", "10.77.0.13"], []):
        site.power_off("n3")
        site.start("n3", *options)
        site.wait_for_address("n3", "10.77.0.13")
    site.check_work("n3", "10.77.0.13")


def test_cut_link_is_named_at_every_member(site):
    site.create()
    site.switch.drop("n1", "n2")
    for name in MEMBERS:
        url = f"https://{site.switch.address(name)}:4001"
        status = ("status", "-o", "json", "--endpoint", url)
        wait_until("it is named", lambda status=status: "n1 and n2" in site.run("n3", *status), 60)
    site.run("n3", *status, "--check")
    site.switch.heal()
    site.wait_for_address("n2", "10.77.0.2")
