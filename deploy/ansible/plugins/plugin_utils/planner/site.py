"""Plans `site`, which makes the hosts match the inventory."""

from dataclasses import asdict

from ...module_utils.model import KINDS, SETTINGS_FILES, Failure, Json, Kind
from .backup import add_timer, due_timer
from .bootstrap import begins_drill, initial_secret, must_bootstrap, permission, requested
from .full_stop import must_stop_all
from .specs import Spec, spec_of
from .survey import FOREIGN, Survey
from .types import CONTROLLER, Build, Plan, Saved


def plan_site(survey: Survey, saved: Saved, build: Build) -> Plan:
    """Raises Failure if nothing may change."""
    survey.require_one_cluster()
    _require_distinct_names(survey)
    is_forming = must_bootstrap(survey, saved)
    if is_forming:
        secrets = [initial_secret(survey, saved)]
    else:
        survey.require_majority()
        secrets = survey.secrets() or _saved_secrets(saved)
    survey.require_own_credentials(saved)
    if build.level < survey.level:
        raise Failure(
            f"the cluster has enabled level {survey.level}, but the build {build.id} supports only "
            f"level {build.level}; set raftos_package to a newer version"
        )
    return _Site(survey, saved, build, secrets, is_forming=is_forming).make_plan()


def _saved_secrets(saved: Saved) -> list[str]:
    if saved.secret is None or saved.new_secret:
        raise Failure(
            "no member that may be started has the cluster secret; put /etc/raftos/secret back on one"
        )
    return [saved.secret]


def _require_distinct_names(survey: Survey) -> None:
    owners: dict[str, str] = {}
    for kind in KINDS:
        for host in survey.managed(kind):
            name = survey.name(host, kind)
            if name in owners:
                raise Failure(f"nodes on {owners[name]} and {host} are both named {name}; set `name` for one")
            owners[name] = host


class _Site:
    """Sorts the selected daemons into those to start, restart or only configure, and orders the stages."""

    def __init__(
        self, survey: Survey, saved: Saved, build: Build, secrets: list[str], *, is_forming: bool
    ) -> None:
        self.survey = survey
        self.request = survey.request
        self.timeout_s = survey.request.timeout_s
        self.saved = saved
        self.build = build
        self.secrets = secrets
        self.is_forming = is_forming
        self.stops_all = not is_forming and must_stop_all(survey, build)
        self.plan = Plan(notes=survey.remarks())
        self.specs = {
            kind: {host: spec_of(survey, host, kind, build, secrets) for host in survey.selected(kind)}
            for kind in KINDS
        }
        self.started: dict[Kind, list[str]] = {kind: [] for kind in KINDS}
        self.restarted: dict[Kind, list[str]] = {kind: [] for kind in KINDS}
        self.configured: dict[Kind, list[str]] = {kind: [] for kind in KINDS}

    def make_plan(self) -> Plan:
        for kind in KINDS:
            for host, spec in self.specs[kind].items():
                self._classify(host, spec)
        is_postponed = self._postpone_restarts()
        self._report_hosts()
        self._report_unrestored_agents()
        self._check_addresses()
        claimed = self._prepare_hosts()
        self._stop_members()
        self._start_members()
        self._save_credentials()
        self._restart_members()
        self._restart_agents()
        self._enable_level()
        if not is_postponed:
            can_write = self.survey.leader or self.started["member"]
            admin = self._admin_host() if can_write and self.specs["member"] else []
            add_timer(self.plan, self.survey, self.saved, admin)
        self.plan.add(
            "Delete unused builds", "release_build", [*claimed, *self._littered_hosts()], run_id=None
        )
        unfinished = [
            host
            for host in self.specs["member"]
            if self.is_forming or self.survey.facts[host].unfinished_request
        ]
        self.plan.add("Record that the cluster is complete", "finish_request", unfinished)
        return self.plan

    def _classify(self, host: str, spec: Spec) -> None:
        survey = self.survey
        daemon = survey.daemon(host, spec.kind)
        lacks_secret = spec.kind == "member" and not survey.facts[host].secrets
        if self._must_start(host, spec):
            is_new = survey.leader and daemon.data == "empty" and not survey.node(host, spec.kind)
            if is_new and survey.is_rotating() and not daemon.settings:
                self.plan.omissions.append(f"{host} was not added, because a rotation is in progress")
            else:
                self.started[spec.kind].append(host)
        elif not spec.is_running(daemon):
            self.restarted[spec.kind].append(host)
        elif lacks_secret or not spec.is_written(daemon):
            self.configured[spec.kind].append(host)

    def _must_start(self, host: str, spec: Spec) -> bool:
        """Whether the daemon does not serve, so that starting it again takes nothing from the cluster."""
        survey = self.survey
        if self.is_forming or not survey.is_running(host, spec.kind):
            return True
        if self.stops_all and spec.kind == "member":
            return True
        state = survey.state(host, spec.kind)
        if spec.kind == "agent":
            return bool(requested(self.request)) or (survey.leader is not None and state != "alive")
        # With the right settings, it may only be slow to start.
        return state in {"down", "joining"} and not spec.is_running(survey.daemon(host, "member"))

    def _postpone_restarts(self) -> bool:
        """Drop the restarts that are not safe now, and return whether there were any."""
        reasons = self.survey.obstacles(self.started["member"]) if self.restarted["member"] else []
        if self.survey.is_rotating():
            reasons.append("a rotation is in progress")
        hosts = dict.fromkeys(self.restarted["member"] + self.restarted["agent"])
        if not (reasons and hosts):
            return False
        self.plan.omissions.append(f"{', '.join(hosts)} must restart, but {' and '.join(reasons)}")
        self.restarted = {kind: [] for kind in KINDS}
        return True

    def _report_hosts(self) -> None:
        for kind in KINDS:
            for host in self.request.nodes(kind):
                reason = self.survey.exclusion(host, kind)
                if host in self.request.selected and reason in {"unreachable", "unmounted", "locked"}:
                    self.plan.omissions.append(f"the {kind} on {host} is {reason}")
            for host, spec in self.specs[kind].items():
                if spec.adopted:
                    names = ", ".join(spec.adopted)
                    self.plan.notes.append(
                        f"the {kind} on {host} keeps settings that the inventory lacks: {names}"
                    )

    def _report_unrestored_agents(self) -> None:
        """Fail a restore that leaves an agent behind, unless it is a drill."""
        if not self.request.restore or self.request.restore_paused:
            return
        for host in self.request.agents:
            agent = self.survey.daemon(host, "agent")
            is_wanted = host in self.request.selected and not agent.is_masked
            if is_wanted and self.survey.exclusion(host, "agent") == FOREIGN:
                self.plan.omissions.append(
                    f"the agent on {host} was not moved to the restored cluster, because a member responds "
                    f"at {' or '.join(agent.endpoints)}; stop the former cluster's members, or set "
                    f"RAFTOS_ENDPOINTS in {SETTINGS_FILES['agent']} to a restored member's address, and then "
                    "run site without raftos_restore"
                )

    def _specs_by_host(self, *groups: dict[Kind, list[str]]) -> dict[str, list[Json]]:
        found: dict[str, list[Json]] = {}
        for group in groups:
            for kind, hosts in group.items():
                for host in hosts:
                    found.setdefault(host, []).append(asdict(self.specs[kind][host]))
        return found

    def _start_arguments(self, kind: Kind, hosts: list[str]) -> dict[str, Json]:
        return {host: {"spec": asdict(self.specs[kind][host]), "timeout_s": self.timeout_s} for host in hosts}

    def _admin_host(self) -> list[str]:
        """Return a list of one host that can call the cluster once the members have started."""
        hosts = self.survey.running_members() + self.started["member"]
        if not hosts:
            raise Failure("no member runs; include the members in --limit")
        return hosts[:1]

    def _new_addresses(self) -> dict[str, str]:
        """Return the addresses of the members that this run creates or joins."""
        new = [
            host for host in self.started["member"] if self.survey.daemon(host, "member").data != "present"
        ]
        return {host: self.survey.address(host) for host in new}

    def _check_addresses(self) -> None:
        addresses = self._new_addresses()
        checks = {}
        for member in self.survey.managed("member"):
            if others := {host: address for host, address in addresses.items() if host != member}:
                checks[member] = {"addresses": others}
        self.plan.add_each("Resolve the new members' addresses", "check_addresses", checks)

    def _littered_hosts(self) -> list[str]:
        """Return the hosts on which an earlier run has left a build that this run does not want."""
        wanted = {host: spec.build for kind in KINDS for host, spec in self.specs[kind].items()}
        return [
            host for host, build in wanted.items() if set(self.survey.facts[host].abandoned_builds) - {build}
        ]

    def _prepare_hosts(self) -> list[str]:
        """Install and validate everything that later stages use. Returns the hosts that claim a build."""
        changed = self._specs_by_host(self.started, self.restarted, self.configured)
        nodes = self.request.agents | self.request.members
        missing = {
            host: {"build": specs[0]["build"], "environment": nodes[host].install_environment}
            for host, specs in changed.items()
            if specs[0]["build"] not in self.survey.facts[host].builds
        }
        members = [host for host in missing if host in self.survey.managed("member")]
        self.plan.add(
            "Check the room for the build", "check_room", members, archive_bytes=self.build.archive_bytes
        )
        # The controller fills in the run's id.
        claims = {host: {"build": specs[0]["build"], "run_id": None} for host, specs in changed.items()}
        self.plan.add_each("Keep other runs from deleting the build", "claim_build", claims)
        self.plan.add_each(f"Install the build {self.build.id}", "install", missing)
        checks: dict[str, Json] = {
            host: {"specs": specs, "schedule": None} for host, specs in changed.items()
        }
        if backup := due_timer(self.survey, self.saved):
            checks.setdefault(backup.host, {"specs": []})["schedule"] = backup.schedule
        self.plan.add_each("Validate the settings", "validate", checks)
        updates = {host: {"specs": specs} for host, specs in self._specs_by_host(self.configured).items()}
        self.plan.add_each("Update files without a restart", "configure", updates)
        return list(changed)

    def _stop_members(self) -> None:
        if not self.stops_all:
            return
        self.plan.add("Stop all members", "stop_member", self.started["member"])
        self.plan.notes.append(
            f"this upgrade enables level {self.build.min_level}, and cannot be rolled back; afterwards, "
            "follow docs/operations/upgrade.md#restart-old-supervisors"
        )

    def _start_members(self) -> None:
        plan = self.plan
        survey = self.survey
        started = self.started["member"]
        if self.is_forming:
            self._form_cluster(started)
            return
        permitted = [host for host in self.specs["member"] if survey.facts[host].may_bootstrap]
        plan.add("Forbid creating a cluster", "forbid_bootstrap", permitted)
        stopped = [host for host in started if survey.daemon(host, "member").data == "present"]
        joining = [host for host in started if host not in stopped]
        for host in joining:
            self._check_predecessor(host)
        plan.add_each("Start the stopped members", "start_member", self._start_arguments("member", stopped))
        plan.add_each(
            "Join the new members",
            "start_member",
            self._start_arguments("member", joining),
            self._new_addresses(),
        )
        running = [host for host in survey.running_members() if host in self.specs["member"]]
        doubtful = [host for host in running if not survey.is_live_voter(host)]
        plan.add(
            "Wait for the members",
            "await_daemon",
            started + doubtful,
            kind="member",
            timeout_s=self.timeout_s,
        )
        if self.stops_all:
            level = self.build.min_level
            plan.add(f"Wait for level {level}", "await_level", stopped, level=level, timeout_s=self.timeout_s)

    def _check_predecessor(self, host: str) -> None:
        node = self.survey.node(host, "member")
        if node is None:
            return
        predecessor = f"the member {node['name']} at {node['endpoint']}"
        if node["state"] == "alive" and self.survey.daemon(host, "member").running is None:
            raise Failure(f"{host} is empty, but {predecessor} still runs; remove it, or set another `name`")
        self.plan.notes.append(f"{host} replaces {predecessor}")

    def _form_cluster(self, hosts: list[str]) -> None:
        plan = self.plan
        if begins_drill(self.request, self.saved):
            plan.add("Record that the cluster is a drill", "mark_drill", [CONTROLLER])
            plan.notes.append("this drill gets a secret of its own, so the original's clients reject it")
        elif self.request.restore_paused and not self.saved.is_drill:
            plan.notes.append("the saved secret makes this cluster a replacement; for a drill, save none")
        plan.add("Save the cluster secret", "save_secret", [CONTROLLER], secret=self.secrets[0])
        permissions = {
            host: permission(self.survey, host) | {"spec": asdict(self.specs["member"][host])}
            for host in hosts
        }
        if self.request.restore_paused:
            plan.add(
                "Remove the backup timer",
                "remove_timer",
                [host for host in hosts if self.survey.facts[host].backup_files],
            )
        plan.add_each("Start the first members", "bootstrap_member", permissions, self._new_addresses())
        if self.request.restore and self.request.backup:
            plan.add(
                "Wait for the restore", "await_restore", [self.request.backup.host], timeout_s=self.timeout_s
            )
        plan.add("Wait for the members", "await_daemon", hosts, kind="member", timeout_s=self.timeout_s)
        plan.add("Forbid creating a cluster", "forbid_bootstrap", hosts)

    def _save_credentials(self) -> None:
        is_rotating = self.survey.is_rotating() or self.saved.new_secret is not None
        is_unsaved = not (is_rotating or self.is_forming) and self.saved.secret != self.secrets[0]
        if is_rotating:
            self.plan.notes.append("a rotation is in progress; finish it with raftos.cluster.rotate_secret")
        # Only a cluster that works, or that this run has waited for, proves a secret.
        if is_unsaved and (self.survey.leader or self.started["member"]):
            self.plan.add("Save the cluster secret", "save_secret", [CONTROLLER], secret=self.secrets[0])
        token = self.saved.admin_token
        if token is None or self.is_forming or self.saved.cluster_id != self.survey.cluster_id():
            self.plan.add(
                "Create the admin's token", "issue_admin_token", self._admin_host(), saved_token=token
            )
        if self.request.create:
            command = ["task", "defaults", "--on-disconnect=pause"]
            self.plan.add("Let tasks survive outages", "run_command", self._admin_host(), arguments=command)

    def _restart_members(self) -> None:
        started = self.started["member"]
        restarted = self.survey.leader_last(self.restarted["member"])
        names = self.survey.voter_names(started)
        if restarted:
            self.survey.require_tolerance(started)
        for host, arguments in self._start_arguments("member", restarted).items():
            self.plan.add_each(
                "Restart the member",
                "restart_member",
                {host: arguments | {"names": names}},
                self._restart_reasons("member", [host]),
            )
        if (started or restarted) and not self.survey.obstacles(started):
            self.plan.add(
                "Wait until all members are healthy",
                "await_members",
                self._admin_host(),
                names=names,
                timeout_s=self.timeout_s,
            )

    def _restart_agents(self) -> None:
        survey = self.survey
        for batch in self._batches(self.started["agent"]):
            # An agent uses its token only if it has no credential that the cluster accepts.
            empty = [
                survey.name(host, "agent") for host in batch if survey.daemon(host, "agent").data == "empty"
            ]
            self.plan.add(
                "Create join tokens",
                "issue_join_tokens",
                self._admin_host(),
                hosts=batch,
                replaced_names=empty,
                timeout_s=self.timeout_s,
            )
            self.plan.add_each("Start the agents", "restart_agent", self._start_arguments("agent", batch))
        for batch in self._batches(self.restarted["agent"]):
            self.plan.add_each(
                "Restart the agents",
                "restart_agent",
                self._start_arguments("agent", batch),
                self._restart_reasons("agent", batch),
            )

    def _restart_reasons(self, kind: Kind, hosts: list[str]) -> dict[str, str]:
        return {host: self.specs[kind][host].restart_reason(self.survey.daemon(host, kind)) for host in hosts}

    def _batches(self, hosts: list[str]) -> list[list[str]]:
        size = self.request.agent_batch_size
        return [hosts[start : start + size] for start in range(0, len(hosts), size)]

    def _enable_level(self) -> None:
        level = self.build.level
        enabled = self.survey.level
        if enabled == level or self.request.create:
            return
        if not self.request.enable_level:
            state = "is" if enabled else "may be"
            self.plan.notes.append(
                f"level {level} {state} held back; to enable it, add `-e raftos_enable_level=true`"
            )
        elif self.plan.omissions or self.survey.is_rotating():
            self.plan.omissions.append(f"level {level} was not enabled, because other work is unfinished")
        else:
            self.plan.add(f"Enable level {level}", "enable_level", self._admin_host(), level=level)
