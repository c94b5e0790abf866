"""`raftos start` passes the permission to create a cluster on to the daemon."""

import json
import os
import sys

import pytest


@pytest.mark.parametrize(
    ("variable", "options", "may_bootstrap"),
    [
        ("", (), True),
        ("false", (), False),
        ("", ("--no-bootstrap",), False),
        ("false", ("--bootstrap",), True),
    ],
)
def test_option_and_variable_reach_the_daemon(
    raftos, monkeypatch, tmp_path, variable, options, may_bootstrap
):
    command = []

    def record(_program, arguments):
        command.extend(arguments)
        sys.exit(0)

    monkeypatch.setattr(os, "execv", record)
    monkeypatch.setenv("RAFTOS_BOOTSTRAP", variable)
    raftos(
        "start", "--seeds=127.0.0.1", "--advertise=127.0.0.1", f"--secret-file={tmp_path}/secret", *options
    )
    assert json.loads(command[-1])["may_bootstrap"] is may_bootstrap
