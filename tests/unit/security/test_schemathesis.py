"""The API against its own description, asked by schemathesis with each role.

`tox -e security` brings the program along; elsewhere these are skipped.
"""

from __future__ import annotations

import http.client
import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from raftos.state.domains.access import Role
from tests.unit.api.test_roles import ROLES, token_of
from tests.unit.security.conftest import Served

PROGRAM = shutil.which("schemathesis")
LEFT_OUT = ("/v1/events", "/v1/logout", "/v1/exec", "/v1/agents/sync", "/v1/cluster/join")
"""A stream has no end, the token is needed until the end, nobody shall run commands made at random, no
planner answers agents here, and a member that joined would be dialled at a generated address."""
CHECKS = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"
EXAMPLES = 5
"""For each operation."""


def description(port: int) -> Any:
    """The API's description without msgpack, which the program cannot write."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    connection.request("GET", "/openapi.json")
    document = json.load(connection.getresponse())
    connection.close()
    for methods in document["paths"].values():
        for operation in methods.values():
            operation.get("requestBody", {}).get("content", {}).pop("application/msgpack", None)
    return document


@pytest.mark.skipif(PROGRAM is None, reason="schemathesis is not installed: `tox -e security` has it")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("role", ROLES)
def test_the_api_answers_as_it_is_described(served: Served, tmp_path: Path, role: Role) -> None:
    """To right and wrong requests, whoever asks; and none of them ends in a bug."""
    file = tmp_path / "openapi.json"
    file.write_text(json.dumps(description(served.port)))
    token = served.do(lambda api: token_of(api, role))
    left_out = [word for path in LEFT_OUT for word in ("--exclude-path", path)]
    asked = subprocess.run(
        [
            *(str(PROGRAM), "run", str(file), "--url", f"http://127.0.0.1:{served.port}"),
            *("--header", f"Authorization: {token}", "--checks", CHECKS, "--phases", "fuzzing"),
            "--suppress-health-check=filter_too_much",
            *(
                "--max-examples",
                str(EXAMPLES),
                "--no-shrink",
                "--request-timeout",
                "20",
                "--continue-on-failure",
                *left_out,
            ),
        ],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert asked.returncode == 0, asked.stdout
