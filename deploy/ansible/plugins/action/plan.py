"""Reads the variables, calls the planner, and gives the playbook its stages without their arguments."""

from dataclasses import asdict
from pathlib import Path

from ansible.plugins.action import ActionBase

from ..module_utils.model import KINDS, Facts, Failure, Json, Kind
from ..plugin_utils import workspace
from ..plugin_utils.credentials import Credentials
from ..plugin_utils.inventory import HostVariables, read_hosts
from ..plugin_utils.package import pack
from ..plugin_utils.planner.maintenance import plan_reboot, plan_removal
from ..plugin_utils.planner.rotation import plan_rotation
from ..plugin_utils.planner.site import plan_site
from ..plugin_utils.planner.survey import Survey
from ..plugin_utils.planner.types import CONTROLLER, GUIDE, Plan, Request, Stage
from ..plugin_utils.variables import NAMES, Variables, read_request, reject_misspellings, require_defined


class ActionModule(ActionBase):
    """Plans the `inspection` or, after that, the `changes` of a playbook."""

    _requires_connection = False

    def run(self, tmp: None = None, task_vars: Json | None = None) -> Json:
        super().run(tmp, task_vars)
        assert task_vars is not None
        playbook = self._task.args["playbook"]
        try:
            is_inspection = self._task.args["phase"] == "inspection"
            if is_inspection:
                workspace.reset()
            groups = {kind: task_vars["groups"].get(f"raftos_{kind}s", []) for kind in KINDS}
            hosts = read_hosts(self._task, self._templar, [*groups["member"], *groups["agent"]])
            for kind in KINDS:
                for host in groups[kind]:
                    reject_misspellings(host, kind, hosts[host].names)
            members = {host: hosts[host].values for host in groups["member"]}
            agents = {host: hosts[host].values for host in groups["agent"]}
            selected = list(task_vars["ansible_play_hosts"])
            extra = self._task.get_variable_manager().extra_vars
            request = read_request(playbook, members, agents, selected, extra)
            if is_inspection:
                self._warn_of_unknown_variables([hosts[host] for host in selected])
                plan = _plan_inspection(request, gather_facts=any(each.undefined for each in hosts.values()))
            else:
                _require_defined(groups, hosts)
                plan = self._plan_changes(playbook, request, next(iter(members.values())))
                self._print(plan)
        except (Failure, OSError) as error:
            return {"failed": True, "msg": f"Nothing was changed: {error}"}
        return {
            "changed": self._task.check_mode and any(stage.is_change for stage in plan.stages),
            "stages": [_publish(index, stage, selected) for index, stage in enumerate(plan.stages)],
            "notes": plan.notes,
            "omissions": plan.omissions,
            "timeout_s": request.timeout_s,
        }

    def _warn_of_unknown_variables(self, hosts: list[HostVariables]) -> None:
        names = {name for host in hosts for name in host.names if name.startswith("raftos_")}
        for name in sorted(names.difference(NAMES)):
            self._display.warning(f"{name} is not a variable of raftos.cluster; see {GUIDE}#variables")

    def _plan_changes(self, playbook: str, request: Request, variables: Variables) -> Plan:
        found = {host: workspace.load(f"facts {host}") for host in request.members | request.agents}
        survey = Survey(request, {host: Facts.from_json(each) for host, each in found.items() if each})
        if playbook == "reboot":
            return plan_reboot(survey)
        if playbook == "remove":
            return plan_removal(survey)
        inventory = Path(variables.get("inventory_file") or "hosts").absolute()
        given = variables.get("raftos_credentials_dir") or f".raftos/{inventory.stem}"
        directory = inventory.parent / Path(given).expanduser()
        workspace.store("credentials", str(directory))
        saved = Credentials(directory, self._loader._vault).load()  # noqa: SLF001 - Ansible has no public access
        if playbook == "rotate_secret":
            return plan_rotation(survey, saved)
        if not variables.get("raftos_package"):
            raise Failure("set raftos_package to a clone of raftos, a wheel or a directory of wheels")
        package = inventory.parent / Path(variables["raftos_package"]).expanduser()
        return plan_site(survey, saved, pack(package, workspace.ARCHIVE))

    def _print(self, plan: Plan) -> None:
        lines = []
        for number, stage in enumerate(plan.stages, start=1):
            lines.append(f"{number:3}. {_title(stage)}")
            lines += [f"       {host}: {detail}" for host, detail in stage.details.items()]
        lines = ["Plan:", *lines] if lines else ["Plan: nothing to do."]
        lines += [f"Note: {note}" for note in plan.notes]
        lines += [f"Not possible now: {omission}" for omission in plan.omissions]
        self._display.display("\n".join(lines))


def _require_defined(groups: dict[Kind, list[str]], hosts: dict[str, HostVariables]) -> None:
    """Raise Failure for an undefined variable, except on a host that was not inspected, and is left alone."""
    for kind in KINDS:
        for host in groups[kind]:
            if workspace.load(f"facts {host}"):
                require_defined(kind, hosts[host].undefined)


def _plan_inspection(request: Request, *, gather_facts: bool) -> Plan:
    agents = [host for host in request.agents if host in request.selected or host == request.remove]
    plan = Plan()
    plan.add("Inspect", "inspect", [*request.members, *agents], gather_facts=gather_facts)
    return plan


def _title(stage: Stage) -> str:
    return f"{stage.title} ({', '.join(stage.arguments)})"


def _publish(index: int, stage: Stage, selected: list[str]) -> Json:
    """Store a stage, and assign its hosts to those of the play. The first acts for any outside `--limit`."""
    workspace.store(f"stage {index}", asdict(stage))
    targets: dict[str, list[str]] = {}
    for host in stage.arguments:
        actor = host if host in selected else selected[0]
        targets.setdefault(actor, []).append(actor if host == CONTROLLER else host)
    tasks = "reboot.yml" if stage.action == "reboot" else "step.yml"
    return {
        "number": index,
        "name": _title(stage),
        "tasks": tasks,
        "targets": targets,
        "is_preflight": stage.is_preflight,
    }
