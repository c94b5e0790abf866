"""The variables that keep the tasks of local clusters and test clusters away from the user's other clusters.

Such tasks run as the user, so they would otherwise find the user's current context.
"""

from __future__ import annotations

import os

ENDPOINTS_VARIABLE = "RAFTOS_DEV_ENDPOINTS"
"""In a local cluster's daemons and tasks: its members. Unlike `RAFTOS_CONTEXT`, it is harmless in a task
that has no contexts, such as a container."""
DIRECTORY_VARIABLE = "RAFTOS_DEV_DIRECTORY"
"""In a local cluster's daemons: its directory, in which all nodes give a job the same path."""
TEST_HOME_VARIABLE = "RAFTOS_TEST_HOME"
"""During a test: the `RAFTOS_HOME` of tasks, which has no context."""
EMPTY_IN_TESTS = dict.fromkeys(
    (
        "RAFTOS_CONTEXT",
        "RAFTOS_ENDPOINTS",
        "RAFTOS_SECRET_FILE",
        "RAFTOS_SEEDS",
        "RAFTOS_TOKEN",
        "RAFTOS_TOKEN_FILE",
    ),
    "",
)
"""If these were unset, an application's `load_dotenv` would fill in its real cluster."""


def task_variables(*, is_own_user: bool) -> dict[str, str]:
    """Return the default variables of this daemon's tasks and other commands. In production it has none."""
    variables = {}
    if endpoints := os.environ.get(ENDPOINTS_VARIABLE):
        variables[ENDPOINTS_VARIABLE] = endpoints
    if test_home := os.environ.get(TEST_HOME_VARIABLE):
        variables |= EMPTY_IN_TESTS
        if is_own_user:  # Other users can read neither this directory nor the user's contexts.
            variables["RAFTOS_HOME"] = test_home
    return variables
