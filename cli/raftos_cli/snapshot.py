"""`raftos snapshot`: saves the state to a file, inspects such a file, and restores a cluster from it."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import click

from raftos.backup.results import REVOCATIONS
from raftos.common.portable import require_linux
from raftos.dev.place import MAX_MEMBERS
from raftos.errors import RaftosError
from raftos_cli.common.base import Group, Invocation, WholeNumber, pass_invocation
from raftos_cli.common.follow import timestamp
from raftos_cli.common.output import cell
from raftos_cli.common.phases import phases
from raftos_cli.common.signals import unwind_on_termination
from raftos_cli.common.sizes import readable_size

SAVE_TIMEOUT_S = 60.0
NO_CONTENTS = "A snapshot has no file contents; `raftos backup create` saves them too."
CONTENTS_NEXT = "A snapshot has no file contents; `raftos backup restore TARGET --contents-only` adds them."

snapshot = Group(
    "snapshot",
    help="Save and restore the replicated state, without file contents.",
    examples="""
        raftos snapshot save backup.snapshot
        raftos snapshot inspect backup.snapshot
        raftos snapshot restore backup.snapshot --detach
    """,
)
RESUME = "No task, trigger or service starts until `raftos quota set tasks.scheduling 1`."
paused_option = click.option(
    "--paused",
    is_flag=True,
    help="Start no task, trigger or service until `raftos quota set tasks.scheduling 1`.",
)
file_argument = click.argument("file", type=click.Path(path_type=Path, dir_okay=False))


@snapshot.command(
    "save",
    examples="""
        raftos snapshot save backup.snapshot
        raftos snapshot save backup.snapshot --stale
    """,
)
@file_argument
@click.option("--stale", is_flag=True, help="Save one member's local state; works without a leader.")
@click.option("--no-verify", is_flag=True, help="Skip the check of checksums and integrity.")
@click.option("--plaintext", is_flag=True, help="Save the unencrypted FILE although a member is encrypted.")
@pass_invocation
@unwind_on_termination()
def save(run: Invocation, file: Path, stale: bool, no_verify: bool, plaintext: bool) -> None:
    """Save the replicated state in FILE, without file contents.

    It is written to FILE.raftos.part, synced and verified before it replaces FILE. If a member sends a
    damaged state, another is asked. Only you can read the file. For a backup that includes file contents,
    use `raftos backup create`.
    """
    import msgspec

    began = time.monotonic()
    with run.client(run.chosen_timeout_s or SAVE_TIMEOUT_S) as client, phases(run) as on_phase:
        saved = client.snapshot.save(
            file, stale=stale, on_phase=on_phase, verify=not no_verify, plaintext=plaintext
        )
    took_s = time.monotonic() - began
    run.output.data({"file": str(file), **msgspec.to_builtins(saved)}, lambda: None)
    checked = "" if no_verify else ", checked"
    run.output.say(
        f"{file}: {readable_size(saved.size_bytes)} in {took_s:.1f} s, index {saved.index}{checked}."
    )
    run.output.say(NO_CONTENTS)


@snapshot.command(
    "inspect",
    examples="""
        raftos snapshot inspect backup.snapshot
        raftos snapshot inspect backup.snapshot -o json
    """,
)
@file_argument
@pass_invocation
def inspect(run: Invocation, file: Path) -> None:
    """Show a snapshot's metadata and verify its integrity.

    For a damaged file, shows the header and exits 1.
    """
    with phases(run, "checking the snapshot"):
        value = _inspect_file(file)
    run.output.data(value, lambda: _description(value))
    _require_intact(value)
    run.output.say(NO_CONTENTS)


@snapshot.command(
    "restore",
    examples="""
        raftos snapshot restore backup.snapshot --detach
        raftos snapshot restore backup.snapshot --context old --detach
        raftos snapshot restore backup.snapshot --nodes 5 --data-dir D
        raftos snapshot restore backup.snapshot --config member.json
    """,
)
@file_argument
@click.option(
    "--nodes", type=WholeNumber(1, MAX_MEMBERS), metavar="N", help="Number of members.  [default: 3]"
)
@click.option("--data-dir", metavar="D", type=click.Path(path_type=Path), help="Data directory.")
@click.option("--detach", is_flag=True, help="Return once the cluster accepts writes.")
@click.option(
    "--config",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="Restore only the member with this configuration file.",
)
@paused_option
@click.option("--plaintext", is_flag=True, help="Allow an encrypted cluster's data to be stored unencrypted.")
@pass_invocation
def restore(
    run: Invocation,
    file: Path,
    nodes: int | None,
    data_dir: Path | None,
    detach: bool,
    config: Path | None,
    paused: bool,
    plaintext: bool,
) -> None:
    """Create a cluster from the state in FILE, without file contents.

    By default this creates a local cluster, as `raftos dev start` does, which is always paused; name it with
    --context to run it alongside another. With --config it restores one member of your own cluster: restore
    the same FILE for every initial member before starting any. Data directories must be empty.
    """
    from raftos_cli.common.offline import run_offline

    run.output.say(CONTENTS_NEXT)
    run.output.warn(REVOCATIONS)
    if paused or config is None:
        run.output.say(RESUME)
    require_linux("`raftos snapshot restore`")
    if config is not None:
        if nodes or data_dir or detach:
            raise click.UsageError(
                "--config restores one data directory; omit --nodes, --data-dir and --detach"
            )
        options = ["--paused"] if paused else []
        if plaintext:
            options.append("--plaintext")
        with phases(run, "restoring the state"):
            value = run_offline("snapshot", "restore", file, "--config", config, *options)
        run.output.data(value, lambda: None)
        run.output.say(f"{value['member']} will start from the state at index {value['index']}.")
        if value["warning"]:
            run.output.warn(value["warning"])
        return
    from raftos_cli.dev.restore import restore_cluster

    restore_cluster(run, file, nodes or 3, data_dir, detach=detach, plaintext=plaintext)


def _inspect_file(file: Path) -> dict[str, Any]:
    from raftos_cli.common.offline import run_offline

    return run_offline("snapshot", "inspect", file)


def _require_intact(value: dict[str, Any]) -> None:
    if not value["ok"]:
        raise RaftosError(f"{value['file']} cannot be used: {value['trouble']}")


def _description(value: dict[str, Any]) -> str:
    """Format a snapshot's metadata for `snapshot inspect`."""
    facts = {
        "file": value["file"],
        "size": readable_size(value["size_bytes"]),
        "state": readable_size(value["state_bytes"]),
        "cluster": value["cluster_id"],
        "index": value["index"],
        "term": value["term"],
        "revision": value["revision"],
        "time": timestamp(value["time_ms"]),
        "made": f"{timestamp(value['created_ms'])} by raftos {value['version'] or '?'}",
        "state hash": value["state_hash"],
        "checksums": "as written" if value["ok"] else "DAMAGED",
        "members": "the initial members",
    }
    for number, member in enumerate(value["members"]):
        line = f"{member['id']}  {member['standing']}  {member['address']}"
        facts["members" if number == 0 else " " * (number + 1)] = line
    return "\n".join(f"{name.strip():<12}{cell(fact)}" for name, fact in facts.items())
