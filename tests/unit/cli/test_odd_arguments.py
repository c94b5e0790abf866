"""No value of any argument or option of a client command causes a traceback."""

import click
import pytest

from raftos_cli.main import root

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(600),
    pytest.mark.usefixtures("project", "file_cluster"),
]

# Commands that only talk to the test's cluster, and return without waiting.
COMMANDS = {
    "kv": "put get del ls txn import export",
    "lock": "renew release show",
    "fs": "ls tree find diff mkdir rm mv cp stat log restore du purge set put get cat sync",
    "secret": "get ls rm",
    "chat": "create archive send edit redact history search read readers",
    "flow": "show cancel",
    "task": "submit ls show cancel retry",
    "service": "run update show scale rollback chown deregister",
    "session": "show extend close cp exec",
    "trigger": "add show fire preview",
    "budget": "prices set rm",
    "ledger": "transfer hold settle release balance history verify",
    "quota": "set",
    "token": "create revoke jwt",
    "policy": "set attach check",
    "": "usage audit events",
}
NEEDED = {
    "task submit": "-- true",
    "session exec": "-- true",
    "service run": "-- true",
    "trigger add": "--cron @daily -- true",
}
ODD = ("caf\udce9", "a=\udce9", "", "9" * 19, "9" * 5000, "1e308", "²", "a=" + "[" * 3000)


def lines_of(path):
    """Yield command lines in which one parameter has an odd value, and the required ones a plain one."""
    command = root
    for name in path:
        command = command.get_command(click.Context(command), name)
    params = [each for each in command.params if each not in command.common]
    for target in (each for each in params if not getattr(each, "is_flag", False)):
        for odd in ODD:
            words = []
            for each in params:
                if each is target or each.required:
                    flag = each.opts[:1] if isinstance(each, click.Option) else []
                    words += [*flag, *[odd if each is target else "1"] * max(each.nargs, 1)]
            yield [*path, *words, *NEEDED.get(" ".join(path), "").split()]


@pytest.mark.parametrize("group", COMMANDS)
def test_odd_values_are_not_bugs(raftos, group):
    lines = [line for name in COMMANDS[group].split() for line in lines_of([*group.split(), name])]
    bugs = [
        f"{[word[:20] for word in line]}: {stderr.splitlines()[-1][:120]}"
        for line in lines
        if "this is a bug" in (stderr := raftos("--timeout", "2", *line).stderr)
    ]
    assert lines
    assert not bugs, "\n".join(bugs)
