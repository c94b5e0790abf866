"""Runs one host's part of a stage, and keeps its arguments and its reply out of Ansible's output."""

import json
import secrets
from pathlib import Path

from ansible.errors import AnsibleError
from ansible.plugins.action import ActionBase

from ..module_utils.masking import apply_mask
from ..module_utils.model import Failure, Json
from ..plugin_utils import workspace
from ..plugin_utils.credentials import Credentials
from ..plugin_utils.planner.types import CONTROLLER, Stage


class ActionModule(ActionBase):
    def run(self, tmp: None = None, task_vars: Json | None = None) -> Json:
        super().run(tmp, task_vars)
        assert task_vars is not None
        host = self._task.args["host"]
        stage = Stage(**workspace.load(f"stage {self._task.args['stage']}"))
        try:
            if CONTROLLER in stage.arguments:
                self._change_credentials(stage.action, stage.arguments[CONTROLLER])
            elif stage.action == "inspect":
                self._inspect(host, task_vars, **stage.arguments[host])
            else:
                self._perform(host, stage, task_vars)
        except (Failure, AnsibleError, OSError) as error:
            # Also for a lost connection: Ansible would continue without an unreachable host.
            prefix = "Nothing was changed: " if stage.is_preflight else ""
            return {"failed": True, "msg": f"{prefix}{host}: {error}"}
        return {"changed": stage.is_change}

    def _change_credentials(self, action: str, arguments: Json) -> None:
        vault = self._loader._vault  # noqa: SLF001 - Ansible has no public access
        credentials = Credentials(Path(workspace.load("credentials")), vault)
        getattr(credentials, action)(**arguments)

    def _inspect(self, host: str, task_vars: Json, *, gather_facts: bool) -> None:
        try:
            if gather_facts:
                result = self._execute_module("ansible.builtin.setup", module_args={}, task_vars=task_vars)
                workspace.store(f"ansible facts {host}", result.get("ansible_facts"))
            workspace.store(f"facts {host}", self._call("inspect", {}, task_vars)["facts"])
        except (Failure, AnsibleError) as error:
            self._display.warning(f"{host} counts as unreachable: {error}")

    def _perform(self, host: str, stage: Stage, task_vars: Json) -> None:
        arguments = stage.arguments[host]
        if stage.action == "install":
            # Ansible deletes this directory when the task ends.
            arguments["archive"] = f"{self._make_tmp_path()}/{workspace.ARCHIVE.name}"
            self._transfer_file(str(workspace.ARCHIVE), arguments["archive"])
        elif stage.action == "restart_agent":
            arguments["token"] = workspace.load(f"token {host}")
        elif "run_id" in arguments:
            arguments["run_id"] = workspace.load("run id")
        elif "lock_token" in arguments:
            arguments["lock_token"] = workspace.load("lock token")
        reply = self._call(stage.action, arguments, task_vars)
        self._handle(reply)
        if "then" in reply:
            self._handle(self._call(reply["then"]["action"], reply["then"]["arguments"], task_vars))

    def _handle(self, reply: Json) -> None:
        if "lock_token" in reply:
            workspace.store("lock token", reply["lock_token"])
        for agent, token in reply.get("join_tokens", {}).items():
            workspace.store(f"token {agent}", token)
        if "login" in reply:
            self._change_credentials("save_login", reply["login"])
        for warning in reply.get("warnings", []):
            self._display.warning(warning)

    def _call(self, action: str, arguments: Json, task_vars: Json) -> Json:
        """Call an action until it ends, and show each of its long waits once."""
        shown_goals: list[str] = []
        while True:
            reply = self._send(
                {"action": action, "arguments": arguments, "shown_goals": shown_goals}, task_vars
            )
            if "waiting" not in reply:
                return reply
            goal, reason = reply["waiting"]
            if goal not in shown_goals:
                # In a pipe, as in CI, standard output is not flushed before the next task.
                self._display.display(f"{self._task.args['host']}: waiting for {goal}: {reason}", stderr=True)
                shown_goals.append(goal)

    def _send(self, step: Json, task_vars: Json) -> Json:
        key = secrets.token_hex(32)
        request = json.dumps(step | {"key": key})
        result = self._execute_module(
            module_name="raftos.cluster.step", module_args={"request": request}, task_vars=task_vars
        )
        if "reply" not in result:
            raise Failure(f"{result.get('msg')} {result.get('module_stderr', '')}".strip())
        reply: Json = json.loads(apply_mask(bytes.fromhex(result["reply"]), key))
        if "error" in reply:
            raise Failure(reply["error"])
        return reply
