"""Fuzzes the API against its OpenAPI document with schemathesis, under each role.

`tox -e security` installs schemathesis; elsewhere these tests are skipped.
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
from tests.unit.api.credentials import ROLES, token_of
from tests.unit.security.conftest import Served

PROGRAM = shutil.which("schemathesis")
EXCLUDED = ("/v1/events", "/v1/logout", "/v1/exec", "/v1/agents/sync", "/v1/cluster/join")
"""Excluded routes: the event stream never ends, logout would revoke the token, exec would run random
commands, no scheduler answers heartbeats here, and a joined member would be dialled at a generated address.
"""
CHECKS = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"
EXAMPLES = 5
"""Generated examples per operation."""
CONFIG = """
[[operations]]
include-name = "GET /v1/stores/{hash}"
checks.not_a_server_error.expected-statuses = ["2xx", "4xx", "503"]
"""
"""No member has a chunk with a random hash. Released clients expect 503 for a lost chunk."""


def description(port: int) -> Any:
    """Fetch the OpenAPI document, without the msgpack bodies that schemathesis cannot generate."""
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
def test_api_conforms_to_its_openapi_document(served: Served, tmp_path: Path, role: Role) -> None:
    file = tmp_path / "openapi.json"
    file.write_text(json.dumps(description(served.port)))
    (tmp_path / "schemathesis.toml").write_text(CONFIG)
    token = served.do(lambda api: token_of(api, role))
    left_out = [word for path in EXCLUDED for word in ("--exclude-path", path)]
    process = subprocess.run(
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
    assert process.returncode == 0, process.stdout
