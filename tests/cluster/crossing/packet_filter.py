"""The table's row for a partition by nftables, which shares no code with `raftos dev partition`.

All nodes have one address, so each side's members run with their own gid, which marks the connections that
they open. Clients, agents and the agents' tasks reach both sides.
"""

import json
import subprocess
import time

from msgspec.structs import replace

from raftos.config import save
from tests.cluster.crossing.team_site import SETTINGS
from tests.network.namespaces import inside
from tests.waiting import wait_until

MINORITY_GID = 61_001
MAJORITY_GID = 61_002
# Packets are dropped on arrival, because a drop on their way out gives the sender an error.
TABLE = f"""
table ip sides {{
    chain marks {{
        type filter hook output priority 0
        ct state new meta skgid {MINORITY_GID} ct mark set {MINORITY_GID}
        ct state new meta skgid {MAJORITY_GID} ct mark set {MAJORITY_GID}
    }}
    chain drops {{
        type filter hook input priority 0
    }}
}}
"""


def _nft(site, script):
    with inside(site.namespace):
        subprocess.run(["nft", "-f", "-"], input=script, text=True, check=True)


def prepare_sides(site, row):
    """Mark the members' connections, and make every client and agent start at the first two members."""
    _nft(site, TABLE)
    row.callback(_nft, site, "delete table ip sides")
    for position, name in enumerate(site.members):
        gid = MINORITY_GID if position < 2 else MAJORITY_GID
        site.run("admin", f"dev restart {name} --timeout 90", gid=gid, variables=SETTINGS)
        site.wait_for("status --check-members")
    site.wait_for(f"leader transfer {row.random.choice(site.members[:2])}")
    dev = site.dev
    for agent in dev.record.agents:
        dev.stop([agent], keep_tasks=True)
        home = dev.home(agent)
        save(home.config_file, replace(home.agent(), endpoints=tuple(dev.endpoints)))
        site.restart(agent.name)
    for who in ("ann", "admin"):
        file = site.folder / who / "contexts.json"
        saved = json.loads(file.read_text())
        saved["contexts"][saved["current"]]["endpoints"] = dev.endpoints
        file.write_text(json.dumps(saved))


def _drop_rule(caller_gid, members):
    ports = ", ".join(f"{each.api_port}, {each.peer_port}" for each in members)
    connections = f"ct mark {caller_gid} meta l4proto tcp ct original proto-dst {{ {ports} }}"
    return f"add rule ip sides drops {connections} drop\n"


def first_two_cut_off(site, row):
    """Two members of five are cut off, and listed first."""
    minority = site.dev.active[:2]
    majority = site.dev.active[2:]
    in_order = " ".join(f"--endpoint {each}" for each in site.dev.endpoints)
    attempts = row.long_attempts()

    def alive_members():
        status = json.loads(site.admin(f"status -o json {in_order}"))
        return {each["name"] for each in status["nodes"] if each["state"] == "alive"} - {*site.agents}

    _nft(site, _drop_rule(MINORITY_GID, majority) + _drop_rule(MAJORITY_GID, minority))
    try:
        site.run("ann", f"kv put ann/majority 1 {in_order}")
        for member in minority:
            read = site.run(
                "ann", f"kv get ann/majority --timeout 3 --endpoint {member.endpoint}", check=False
            )
            assert read.returncode == 5, f"{member.name} is not cut off"
        names = {each.name for each in majority}
        wait_until("the status describes the majority", lambda: alive_members() == names, 60)
        time.sleep(row.random.uniform(30, 60))  # Longer than every lease but a job's.
        row.wait_for_progress("during the partition")
        assert row.long_attempts() == attempts, "running work was restarted"
    finally:
        _nft(site, "flush chain ip sides drops")
