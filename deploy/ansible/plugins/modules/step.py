"""Runs one step of a plan on a host."""

import fcntl
import json
import os
from collections.abc import Callable
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils import administration, backups, builds, daemons, health, inspection, preflight, validation
from ..module_utils.masking import apply_mask
from ..module_utils.model import Failure, Json
from ..module_utils.system import IDLE_S, SHOWN_GOALS, Pending, Waiting, wait_for

DOCUMENTATION = """
module: step
short_description: Run one step of a plan (internal)
description: Only this collection's playbooks use it. Its interface can change in any release.
options:
  request:
    description: The step, as JSON.
    type: str
    required: true
"""

LOCK_FILE = "/run/raftos-ansible.lock"
ACTIONS: tuple[Callable[..., Any], ...] = (
    administration.await_agents_down,
    administration.await_old_secret_unused,
    administration.await_service_roots,
    administration.check_volumes,
    administration.drain,
    administration.enable_level,
    administration.issue_admin_token,
    administration.issue_join_tokens,
    administration.remove_live_member,
    administration.remove_node,
    administration.run_command,
    backups.back_up,
    backups.install_timer,
    backups.record_timer,
    backups.remove_timer,
    backups.set_max_age,
    builds.claim_build,
    builds.install,
    builds.release_build,
    daemons.bootstrap_member,
    daemons.change_secrets,
    daemons.configure,
    daemons.finish_request,
    daemons.forbid_bootstrap,
    daemons.forget_rotation,
    daemons.mask,
    daemons.restart_agent,
    daemons.restart_member,
    daemons.start_member,
    daemons.stop_member,
    health.await_daemon,
    health.await_level,
    health.await_members,
    health.await_restore,
    health.await_turn_to_reboot,
    inspection.inspect,
    preflight.check_addresses,
    preflight.check_room,
    validation.validate,
)


def lock_host() -> None:
    """Wait for the step of an interrupted run, and then hold the lock until this process exits."""
    descriptor = os.open(LOCK_FILE, os.O_CREAT | os.O_WRONLY, 0o600)

    def try_lock() -> Pending | None:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return Pending(f"it holds {LOCK_FILE}")
        return None

    wait_for("the step of another run", try_lock, IDLE_S)


def perform(action: str, arguments: Json) -> Json:
    functions = {each.__name__: each for each in ACTIONS}
    try:
        if not action.startswith("await_"):
            lock_host()
        return functions[action](**arguments) or {}
    except Waiting as waiting:
        return {"waiting": waiting.args}
    except (Failure, OSError) as error:
        return {"error": str(error)}


def main() -> None:
    options = {"request": {"type": "str", "required": True, "no_log": True}}
    module = AnsibleModule(argument_spec=options, supports_check_mode=True)
    request = json.loads(module.params["request"])
    os.umask(0o022)  # The daemons and their tasks must be able to read a build.
    SHOWN_GOALS.set(request["shown_goals"])
    reply = perform(request["action"], request["arguments"])
    module.exit_json(reply=apply_mask(json.dumps(reply).encode(), request["key"]).hex())


if __name__ == "__main__":
    main()
