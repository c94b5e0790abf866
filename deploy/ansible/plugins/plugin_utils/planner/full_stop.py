"""Decides whether an upgrade must stop all members, because the cluster is below the build's floor."""

from ...module_utils.model import Failure
from .survey import Survey
from .types import GUIDE, Build


def must_stop_all(survey: Survey, build: Build) -> bool:
    """Whether this run stops all members. Raises Failure if it has to, but may not or cannot."""
    if not 0 < survey.level < build.min_level:
        return False
    if not survey.request.allow_full_stop:
        raise Failure(
            f"the cluster is at level {survey.level}, and a rolling upgrade to the build {build.id} needs "
            f"level {build.min_level}. If that level is only held back, run `raftos level enable`. Otherwise "
            "all members must stop, and there is no rollback: make a backup, and add "
            f"`-e raftos_allow_full_stop=true`; see {GUIDE}#upgrade-raftos"
        )
    if survey.is_rotating():
        raise Failure("a rotation is in progress; finish it before you stop all members")
    upgraded = [host for host in survey.selected("member") if survey.daemon(host, "member").data == "present"]
    _require_no_survivor(survey, upgraded)
    voter_count = len(survey.voter_names(upgraded) if survey.status else survey.request.members)
    if 2 * len(upgraded) <= voter_count:
        raise Failure(
            f"only {len(upgraded)} of {voter_count} members can be upgraded, which is no majority; "
            "bring the others back, and include them in --limit"
        )
    return True


def _require_no_survivor(survey: Survey, upgraded: list[str]) -> None:
    """Raise Failure if a member would keep running the old version, which the others then refuse."""
    running = {survey.name(host, "member") for host in survey.running_members()}
    if survey.leader:
        running |= {node["name"] for node in survey.nodes("member") if node["state"] == "alive"}
    survivors = running - {survey.name(host, "member") for host in upgraded}
    if survivors:
        raise Failure(
            f"all members must stop, but this run cannot stop {', '.join(sorted(survivors))}; each must be "
            "in the inventory, reachable and within --limit, or already stopped"
        )
