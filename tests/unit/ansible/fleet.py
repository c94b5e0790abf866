"""Describes hosts to the planner: a healthy cluster, and one method for each thing that can happen to it."""

from dataclasses import replace

from deploy.ansible.plugins.module_utils.model import KINDS, Daemon, Facts
from deploy.ansible.plugins.plugin_utils.planner.maintenance import plan_reboot, plan_removal
from deploy.ansible.plugins.plugin_utils.planner.rotation import plan_rotation
from deploy.ansible.plugins.plugin_utils.planner.site import plan_site
from deploy.ansible.plugins.plugin_utils.planner.specs import spec_of
from deploy.ansible.plugins.plugin_utils.planner.survey import Survey
from deploy.ansible.plugins.plugin_utils.planner.types import Build, Saved
from deploy.ansible.plugins.plugin_utils.variables import read_request
from raftos.levels import LEVEL, MIN_LEVEL


def kind_of(host):
    return "member" if host.startswith("db") else "agent"


class Fleet:
    """The members db1 (the leader) to db3, and the agents w1 and w2, after a finished `site`."""

    def __init__(self, history=""):
        """`history` calls methods: "stop db2; upgrade"."""
        self.build = Build("1", MIN_LEVEL)
        self.saved = Saved("new", secret="old", admin_token="token", cluster_id="c1")
        self.inventory = {}
        self.facts = {}
        self.nodes = {}
        self.extra = {}
        self.selected = None
        self.restore = "none"
        self.grow("db1", "db2", "db3", "w1", "w2")
        for event in filter(None, history.split("; ")):
            method, *arguments = event.split()
            getattr(self, method)(*arguments)

    def plan(self, playbook="site"):
        survey = self.survey(playbook)
        if playbook == "site":
            return plan_site(survey, self.saved, self.build)
        if playbook == "rotate_secret":
            return plan_rotation(survey, self.saved)
        return plan_reboot(survey) if playbook == "reboot" else plan_removal(survey)

    def survey(self, playbook):
        voters = [node for node in self.nodes.values() if node["role"] != "agent"]
        alive = [node["name"] for node in voters if node["state"] == "alive"]
        leader = alive[0] if 2 * len(alive) > len(voters) else None
        status = {
            "leader": leader,
            "term": 1,
            "commit_index": 1,
            "level": MIN_LEVEL,
            "restore": self.restore,
            "nodes": [*self.nodes.values()],
        }
        for host, facts in self.facts.items():
            facts.status = status if host in alive else None
        groups = [
            {host: own | self.extra for host, own in self.inventory.items() if kind_of(host) == kind}
            for kind in KINDS
        ]
        return Survey(
            read_request(playbook, *groups, self.selected or [*self.inventory], self.extra), self.facts
        )

    def daemon(self, host):
        return self.facts[host].daemon(kind_of(host))

    def grow(self, *hosts):
        self.add(*hosts)
        for host in hosts:
            is_member = kind_of(host) == "member"
            name = host if is_member else f"{host}-agent"
            role = "follower" if is_member else "agent"
            address = f"{host}:4001"
            self.nodes[host] = {
                "id": host,
                "name": name,
                "role": role,
                "state": "alive",
                "endpoint": f"https://{address}",
            }
            daemon = Daemon(
                data="present", node_id=host, name=name, address=address, cluster_id="c1", is_enabled=True
            )
            self.facts[host] = Facts(
                "3.11",
                builds=["1-py3.11"],
                secrets=["old"],
                stored_level=MIN_LEVEL,
                **{kind_of(host): daemon},
            )
        self.settle()

    def settle(self):
        """Let every daemon run with the inventory's settings."""
        survey = self.survey("site")
        for host in self.inventory:
            spec = spec_of(survey, host, kind_of(host), self.build, ["old"])
            daemon = self.daemon(host)
            daemon.settings = dict(spec.settings)
            daemon.running = dict(spec.settings)
            daemon.drop_in = spec.drop_in

    # The controller

    def add(self, *hosts):
        for host in hosts:
            self.inventory[host] = {}
            self.facts[host] = Facts("3.11")

    def unlist(self, *hosts):
        for host in hosts:
            del self.inventory[host]

    def alias(self, host, alias):
        self.inventory[alias] = self.inventory.pop(host)
        self.facts[alias] = self.facts.pop(host)

    def limit(self, *hosts):
        self.selected = list(hosts)

    def request(self, name, value="true"):
        self.extra[f"raftos_{name}"] = value

    def set(self, host, name, value=None):
        self.inventory[host].setdefault(f"raftos_{kind_of(host)}_settings", {})[name] = value

    def move(self, host):
        self.inventory[host]["raftos_address"] = "elsewhere"

    def backup(self, host, target="/mnt/backup"):
        self.request("backup", {"host": host, "target": target, "environment": {"KEY": "k"}})

    def upgrade(self, level=LEVEL):
        """Choose a build whose floor is the level before its own."""
        self.build = Build("2", int(level), min_level=int(level) - 1)

    def save(self, name, value=None):
        self.saved = replace(self.saved, **{name: value})

    # The hosts

    def new(self):
        self.wipe(*self.inventory)
        self.saved = Saved("new")

    def stop(self, *hosts):
        for host in hosts:
            self.daemon(host).running = None
            self.hang(host)

    def hang(self, host):
        self.nodes[host]["state"] = "down"

    def wipe(self, *hosts):
        self.stop(*hosts)
        for host in hosts:
            self.facts[host] = Facts("3.11")

    def unplug(self, host):
        self.stop(host)
        self.lose_ssh(host)

    def lose_ssh(self, host):
        del self.facts[host]

    def mask(self, host):
        self.stop(host)
        self.daemon(host).is_masked = True

    def expel(self, host):
        del self.nodes[host]

    def data(self, host, state):
        self.stop(host)
        self.daemon(host).data = state

    def foreign(self, host):
        self.daemon(host).cluster_id = "c2"

    def serve(self, host, cluster_id, endpoint, state="live"):
        """Let an agent belong to this cluster, with one endpoint."""
        agent = self.facts[host].agent
        agent.data = "present"
        agent.cluster_id = cluster_id
        agent.endpoints = [endpoint]
        agent.has_live_endpoint = state == "live"

    def python(self, host, version):
        self.facts[host].python = version

    def abandon(self, host, build):
        self.facts[host].abandoned_builds.append(build)

    def record(self, host, old, new):
        self.facts[host].rotation = [old, new]

    def timer(self, host):
        self.facts[host].backup_files = {"/etc/raftos/backup": "BACKUP_TARGET=/mnt/backup"}

    def remember(self, host, target="/mnt/backup", schedule="03:00"):
        """Let every member record a timer, and report a maximum age."""
        for facts in self.facts.values():
            facts.backup_record = {"host": host, "target": target, "schedule": schedule}
            facts.has_backup_max_age = True

    def pause(self):
        self.restore = "paused"

    def flag(self, host, name):
        setattr(self.facts[host], name, True)

    def unfinished(self, host, request):
        self.facts[host].unfinished_request = request

    def secrets(self, content, *hosts):
        for host in hosts or self.facts:
            self.facts[host].secrets = content.split(",")

    def edit(self, host):
        self.daemon(host).settings["RAFTOS_LOG_LEVEL"] = "debug"

    def restart(self, host):
        self.daemon(host).running = dict(self.daemon(host).settings)

    def encrypt(self, host):
        self.daemon(host).key_source = {"file": "/run/key"}
        self.daemon(host).volatile_keys = ["/run/key"]
        self.set(host, "encryption_key_file", "/run/key")
        self.settle()
