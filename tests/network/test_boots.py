"""Hosts boot in random orders. The cluster's network, like a VPN, comes up later than their default route."""

import json
import os
import subprocess
import sys
import time
from random import Random

import pytest

from tests.cluster.harness.daemons import lasting_problems
from tests.network.namespaces import Switch, inside
from tests.network.sites import MEMBERS, site
from tests.waiting import wait_until

__all__ = ["site"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(500)]

HOSTS = (*MEMBERS, "a1")


def ip(switch, name, *commands):
    for command in commands:
        subprocess.run(["ip", "-n", switch.namespace(name), *command.split()], check=True)


def interface(name, address):
    """The commands for an interface that leads nowhere."""
    pair = f"link add {name} up type veth peer name {name}-end"
    return pair, f"link set {name}-end up", f"addr add {address} dev {name}"


def add_default_routes(site):
    for number, name in enumerate(HOSTS, 1):
        gateway = f"route add default via 10.78.{number}.1"
        ip(site.switch, name, *interface("wan", f"10.78.{number}.2/24"), gateway)


def power_off_all(site):
    for name in list(site.daemons):
        site.power_off(name)


def check_one_cluster(site, addresses):
    expected = {(name, f"https://{address}:4001", "alive") for name, address in addresses.items()}

    def is_whole(status):
        found = {(each["name"], each["endpoint"], each["state"]) for each in status["nodes"]}
        return found >= expected and status["leader"] and not lasting_problems(status)

    value = os.urandom(4).hex()
    for name in addresses:
        site.wait(f"{name} sees a healthy cluster", is_whole, at=name)
    site.run("n1", "kv", "put", "key", value)
    for name, address in addresses.items():
        assert site.run(name, "kv", "get", "key", "--endpoint", f"https://{address}:4001") == value
    task = site.run("n1", "task", "submit", "--node", "a1", "-o", "json", "--", "true")
    site.wait_for_task(json.loads(task)["id"])


def boot_with_a_late_network(site, random, addresses):
    power_off_all(site)
    for name in HOSTS:
        site.set_address(name, None)
    for name in random.sample(HOSTS, len(HOSTS)):
        site.start(name)
        time.sleep(random.choice((0, 1, 3)))
    time.sleep(random.choice((2, 7)))
    for name in random.sample(HOSTS, len(HOSTS)):
        site.set_address(name, addresses.get(name) or site.switch.address(name))
        time.sleep(random.choice((0, 0, 2, 7)))


def change_to_names(site, random, *options):
    """The old addresses continue to work."""
    power_off_all(site)
    (hosts := site.folder / "hosts").write_text(
        "127.0.0.1 localhost\n" + "".join(f"{site.switch.address(name)} {name}.test\n" for name in MEMBERS)
    )
    site.wrapper = ("unshare", "--mount", "sh", "-c", f'mount --bind {hosts} /etc/hosts && exec "$@"', "sh")
    for name in random.sample(HOSTS, len(HOSTS)):
        site.start(name, *(("--advertise", f"{name}.test", *options) if name in MEMBERS else ()))
        time.sleep(random.choice((0, 12)))


@pytest.mark.parametrize(("seed", "options"), [(1, ("--seeds", "n1.test,n2.test,n3.test")), (2, ())])
def test_hosts_end_as_one_cluster(site, seed, options):
    random, addresses = Random(seed), {name: site.switch.address(name) for name in MEMBERS}
    site.add_agent(site.create())
    add_default_routes(site)
    for _ in range(2):
        boot_with_a_late_network(site, random, addresses)
        check_one_cluster(site, addresses)
    assert not [log for log in site.folder.glob("*.log") if "was copied" in log.read_text()]
    change_to_names(site, random, *options)
    check_one_cluster(site, names := {name: f"{name}.test" for name in MEMBERS})
    boot_with_a_late_network(site, random, addresses)
    check_one_cluster(site, names)


def test_agent_outlasts_the_wrong_address_of_its_only_member(site):
    site.add_agent(site.create(["n1"]))
    add_default_routes(site)
    power_off_all(site)
    site.set_address("n1", None)
    site.start("n1")
    site.wait_for_address("n1", "10.78.1.2")
    # The agent reaches the first address, as it does in the seconds before the member notices its return.
    ip(site.switch, "n1", "route add local 10.77.0.1 dev lo", "route add 10.77.0.0/24 dev eth0")
    site.start("a1")
    saved = site.folder / "a1/member/member.json"
    wait_until("the agent has saved the wrong address", lambda: "10.78.1.2" in saved.read_text(), 60)
    site.power_off("a1")
    ip(site.switch, "n1", "route del 10.77.0.0/24")
    site.set_address("n1", "10.77.0.1")
    site.start("a1")
    check_one_cluster(site, {"n1": "10.77.0.1"})


def test_member_returns_to_a_late_network_in_which_it_has_another_address(site):
    site.create(["n1"])
    add_default_routes(site)
    site.set_address("n1", None)
    site.wait_for_address("n1", "10.78.1.2")
    site.set_address("n1", "10.77.0.21")
    site.wait_for_address("n1", "10.77.0.21")


IPV6 = ("addr add fd77::1/64 dev eth0 nodad", "route add default via fd77::2")
BRIDGE = interface("docker0", "172.17.0.1/16")
LINK_LOCAL = interface("auto", "169.254.7.7/16")
LAN = "addr add 10.77.0.1/24 dev eth0"


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        ((*IPV6, *BRIDGE), "fd77::1"),
        ((*IPV6, *LINK_LOCAL, "route add default dev auto"), "fd77::1"),
        ((*IPV6, *BRIDGE, LAN, "route add default via 10.77.0.2"), "10.77.0.1"),
        ((*IPV6, *BRIDGE, LAN), "10.77.0.1"),
        ((IPV6[0], *BRIDGE, "link set docker0 down"), "fd77::1"),
        ((IPV6[0], *LINK_LOCAL, LAN), "10.77.0.1"),
        (LINK_LOCAL, "169.254.7.7"),
        ((), "127.0.0.1"),
    ],
)
def test_detected_address(commands, expected):
    script = "from raftos.host.address import own_address; print(own_address())"
    with Switch(["n1"]) as switch:
        ip(switch, "n1", "addr flush dev eth0 scope global", *commands)
        with inside(switch.namespace("n1")):
            assert (
                subprocess.check_output([sys.executable, "-P", "-c", script], text=True).strip() == expected
            )
