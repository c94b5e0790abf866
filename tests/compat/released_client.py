"""Run by a release's Python: reads and updates all work in the cluster, with its SDK and its CLI."""

import os
import sys

from raftos import Client
from raftos_cli.entry import main


def cli(*arguments):
    """Run a command in a fork, which has the SDK imported already."""
    if not (child := os.fork()):
        sys.argv = ["raftos", *arguments]
        main()
    assert os.waitpid(child, 0)[1] == 0, arguments


def use_sdk(client):
    """Yields the commands that do the same."""
    assert client.status().leader
    yield from ("status", "node ls", "quota ls")
    yield from ("task ls", "token ls", "user ls")
    for number in {task.id.partition(".")[0] for task in client.tasks.list()}:
        yield f"task show {client.tasks.show(number).id}"
    yield from ("service ls", "trigger ls", "session ls", "policy ls", "flow ls", "service logs live")
    assert client.services.catalog()
    assert client.services.wait("live", timeout_s=60).healthy
    for name in {each.name for each in client.services.list()} - {"live"}:
        assert client.services.update(name, env={"BY": str(os.getpid())}).changed
        yield from (f"service show {name}", f"service update {name} --unset-env BY")
    for each in client.triggers.list():
        yield f"trigger show {client.triggers.show(each.name).name}"
    for each in client.sessions.list(closed=True):
        client.sessions.show(each.id)


if __name__ == "__main__":
    with Client() as released:
        commands = list(use_sdk(released))
    for command in commands:
        cli(*command.split())
