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
                self._inspect(host, task_vars)
            else:
                self._perform(host, stage, task_vars)
        except (Failure, AnsibleError, OSError) as error:
            # Also for a lost connection: Ansible would continue without an unreachable host.
            return {"failed": True, "msg": f"{host}: {error}"}
        return {"changed": stage.is_change}

    def _change_credentials(self, action: str, arguments: Json) -> None:
        vault = self._loader._vault  # noqa: SLF001 - Ansible has no public access
        credentials = Credentials(Path(workspace.load("credentials")), vault)
        getattr(credentials, action)(**arguments)

    def _inspect(self, host: str, task_vars: Json) -> None:
        try:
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
        reply = self._call(stage.action, arguments, task_vars)
        for agent, token in reply.get("join_tokens", {}).items():
            workspace.store(f"token {agent}", token)
        if "login" in reply:
            self._change_credentials("save_login", reply["login"])
        for warning in reply.get("warnings", []):
            self._display.warning(warning)

    def _call(self, action: str, arguments: Json, task_vars: Json) -> Json:
        key = secrets.token_hex(32)
        request = json.dumps({"action": action, "arguments": arguments, "key": key})
        result = self._execute_module(
            module_name="raftos.cluster.step", module_args={"request": request}, task_vars=task_vars
        )
        if "reply" not in result:
            raise Failure(f"{result.get('msg')} {result.get('module_stderr', '')}".strip())
        reply: Json = json.loads(apply_mask(bytes.fromhex(result["reply"]), key))
        if "error" in reply:
            raise Failure(reply["error"])
        return reply
