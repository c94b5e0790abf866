"""Plans `reboot` and `remove`."""

from ...module_utils.model import KINDS, STAMP, Failure, Json, Kind
from .backup import add_max_age
from .survey import FOREIGN, Survey
from .types import Plan


def plan_reboot(survey: Survey) -> Plan:
    """Raises Failure if no host may reboot."""
    request = survey.request
    survey.require_one_cluster()
    survey.require_majority()
    plan = Plan(notes=survey.remarks())
    foreign = [host for host in request.agents if survey.exclusion(host, "agent") == FOREIGN]
    members = survey.leader_last([host for host in survey.selected("member") if host not in foreign])
    if members:
        survey.require_all_members()
    hosts = [host for host in survey.selected("agent") if host not in request.members] + members
    for host in request.selected:
        if host in foreign:
            plan.omissions.append(f"{host} was not rebooted, because its agent is {FOREIGN}")
        elif host not in hosts:
            reason = survey.exclusion(host, "member" if host in request.members else "agent")
            plan.omissions.append(f"{host} was not rebooted, because it is {reason}")
    health = {"names": survey.voter_names([]), "timeout_s": request.timeout_s}
    for host in hosts:
        if host in members:
            plan.add("Wait until all members are healthy", "await_turn_to_reboot", [host], **health)
        elif survey.is_running(host, "member"):
            raise Failure(
                f"{host} runs a member that is missing from the inventory; add it to raftos_members"
            )
        _add_reboot(plan, survey, host)
    plan.add("Wait until all members are healthy", "await_members", members[-1:], **health)
    return plan


def _add_reboot(plan: Plan, survey: Survey, host: str) -> None:
    request = survey.request
    plan.add("Reboot", "reboot", [host])
    for kind in KINDS:
        if host not in survey.managed(kind):
            continue
        daemon = survey.daemon(host, kind)
        if not (daemon.is_enabled and STAMP in daemon.settings):
            raise Failure(f"the {kind} on {host} is not set up; run raftos.cluster.site first")
        survey.require_same_python(host, kind)
        if daemon.volatile_keys and not request.allow_key_loss:
            raise Failure(
                f"a reboot of {host} deletes {', '.join(daemon.volatile_keys)}; if you can put that back, "
                "add `-e raftos_allow_key_loss=true`"
            )
        lock = {"lock_token": None} if kind == "member" else {}  # The controller fills it in.
        plan.add(
            f"Wait for the {kind}",
            "await_daemon",
            [host],
            kind=kind,
            timeout_s=request.timeout_s,
            may_crash=bool(daemon.volatile_keys),
            **lock,
        )


def plan_removal(survey: Survey) -> Plan:
    """Raises Failure if the host cannot be removed."""
    request = survey.request
    host = request.remove
    if host is None:
        raise Failure("name the host to remove with `-e raftos_remove=HOST`")
    survey.require_one_cluster()
    survey.require_majority()
    admin = [each for each in survey.running_members() if each != host][:1]
    if not (survey.leader and admin):
        raise Failure("a removal needs a leader and another running member; run raftos.cluster.site first")
    nodes = {kind: _own_node(survey, host, kind) for kind in KINDS}
    if not (any(nodes.values()) or host in request.members or host in request.agents):
        raise Failure(f"{host} is neither in the inventory nor in the cluster; give its inventory name")
    for kind in KINDS:
        is_unidentified = host in request.nodes(kind) and not (nodes[kind] or survey.daemon(host, kind).name)
        candidates = ", ".join(each["name"] for each in survey.unlisted(kind))
        if is_unidentified and candidates:
            raise Failure(
                f"the cluster has no {kind} named {survey.name(host, kind)}; if {host} ran one of "
                f"{candidates}, set that `name` in its raftos_{kind}_settings"
            )
    plan = Plan(notes=[f"after its removal, delete {host} from the inventory and run raftos.cluster.site"])
    names = [node["name"] for node in nodes.values() if node]
    if names and not request.force:
        plan.add("Check for volumes", "check_volumes", admin, names=names)
    if request.backup and request.backup.host == host:
        add_max_age(plan, survey, admin)
    _add_member_removal(plan, survey, host, admin)
    _add_agent_removal(plan, survey, host, admin)
    if host not in survey.facts:
        plan.notes.append(f"{host} was not reached, so its units are not masked")
    elif survey.facts[host].backup_files:
        plan.add("Remove the backup timer", "remove_timer", [host])
        plan.notes.append(f"{host} made the backups; name another host in raftos_backup")
    return plan


def _add_member_removal(plan: Plan, survey: Survey, host: str, admin: list[str]) -> None:
    request = survey.request
    if node := _own_node(survey, host, "member"):
        obstacles = survey.obstacles([host])
        if obstacles and node["state"] != "down":
            raise Failure(
                f"{host} may not stop while {' and '.join(obstacles)}; start or remove that member first"
            )
        plan.add(
            f"Remove {node['name']}",
            "remove_node" if node["state"] == "down" else "remove_live_member",
            admin,
            name=node["name"],
            force=request.force,
            timeout_s=request.timeout_s,
        )
    _add_mask(plan, survey, host, "member")


def _add_agent_removal(plan: Plan, survey: Survey, host: str, admin: list[str]) -> None:
    timeout_s = survey.request.timeout_s
    node = _own_node(survey, host, "agent")
    is_foreign = survey.exclusion(host, "agent") == FOREIGN
    if is_foreign:
        plan.notes.append(f"the agent on {host} is {FOREIGN}, and is left alone")
    if node is None:
        _add_mask(plan, survey, host, "agent")
        return
    name = node["name"]
    if survey.is_running(host, "agent") and not (survey.request.force or is_foreign):
        plan.add(f"Drain {name}", "drain", admin, name=name, timeout_s=timeout_s)
    _add_mask(plan, survey, host, "agent")
    plan.add(f"Wait until {name} is down", "await_agents_down", admin, names=[name], timeout_s=timeout_s)
    force = survey.request.force
    plan.add(
        f"Remove {name}", "remove_node", admin, name=name, force=force, timeout_s=timeout_s, undrain=True
    )


def _own_node(survey: Survey, host: str, kind: Kind) -> Json | None:
    """Return the cluster's record of the host's node, unless that name now belongs to another host."""
    node = survey.node(host, kind)
    other_ids = {survey.daemon(each, kind).node_id for each in survey.facts if each != host}
    return node if node and node["id"] not in other_ids else None


def _add_mask(plan: Plan, survey: Survey, host: str, kind: Kind) -> None:
    daemon = survey.daemon(host, kind)
    is_used = host in survey.request.nodes(kind) or daemon.data != "empty"
    is_done = daemon.is_masked and daemon.running is None
    if host in survey.facts and is_used and not is_done and survey.exclusion(host, kind) != FOREIGN:
        plan.add(f"Stop and mask the {kind}", "mask", [host], kind=kind)
