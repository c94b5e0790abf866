"""`raftos kv edit`: edits a value in an editor, and writes it back with compare-and-swap."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import tempfile
import time
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any

import click

from raftos.common.portable import IS_WINDOWS
from raftos.errors import InvalidInput, NotFound, RaftosError
from raftos_cli.common.base import Command, Invocation, Text, pass_invocation
from raftos_cli.common.confirm import yes_option
from raftos_cli.common.names import keys
from raftos_cli.kv.lock_keys import confirm_lock_overwrite

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos.client.kv import Item


@click.command(
    "edit",
    cls=Command,
    examples="""
        raftos kv edit config/app.yaml
        EDITOR="code --wait" raftos kv edit motd
    """,
)
@click.argument("key", type=Text(), shell_complete=keys)
@yes_option
@pass_invocation
def edit(run: Invocation, key: str, *, yes: bool = False) -> None:
    """Edit the value of KEY in an editor.

    Uses VISUAL, EDITOR or vi, in that order. A changed value is written when the editor exits successfully.
    Exits 4 if another client wrote KEY in the meantime; your text is then saved to a file.
    """
    with run.client() as client:
        item = _read_current(client, key)
        run.is_served = True
        confirm_lock_overwrite(run, client, [key], yes=yes)
        before = b"" if item is None else item.value
        file = _write_draft(key, before)
        after = _run_editor(file, before)
        if after == before:
            file.unlink()
            run.output.say(f"{key}: unchanged")
            return
        try:
            written = _write(client, key, item, after)
        except RaftosError as error:
            raise type(error)(f"{error.message}; your text is kept in {file}") from error
        file.unlink()
    run.output.data(written, lambda: f"{key}: version {written['version']}, revision {written['revision']}")


def _read_current(client: Client, key: str) -> Item | None:
    """Return the key's current item, or None if it does not exist. Raises InvalidInput if it is not text."""
    try:
        item = client.kv.get(key)
        item.value.decode()
    except NotFound:
        return None
    except UnicodeDecodeError:
        raise InvalidInput(
            f"the value of {key!r} is not text; `raftos kv put KEY --file FILE` replaces it"
        ) from None
    return item


def _write_draft(key: str, value: bytes) -> Path:
    """Write the value to a private temporary file with the key's extension, for syntax highlighting."""
    descriptor, name = tempfile.mkstemp(prefix="raftos-", suffix=PurePosixPath(key).suffix[:20])
    with os.fdopen(descriptor, "wb") as file:
        file.write(value)
    return Path(name)


def _run_editor(file: Path, before: bytes) -> bytes:
    """Run the editor and return the file's contents. If it fails, delete the file and raise RaftosError."""
    editor = os.environ.get("VISUAL") or os.environ.get("EDITOR") or ("notepad" if IS_WINDOWS else "vi")
    # Leave Ctrl-C to the editor. Unlike SIG_IGN, a handler is not inherited by the child.
    interrupted = signal.signal(signal.SIGINT, lambda *_: None)
    try:
        command = f'{editor} "{file}"' if IS_WINDOWS else [*shlex.split(editor), str(file)]
        code = subprocess.run(command, check=False).returncode
        after = file.read_bytes()
    except (OSError, ValueError) as error:
        file.unlink(missing_ok=True)
        raise RaftosError(f"the editor {editor!r} cannot be used: {error}; set EDITOR to another") from error
    finally:
        signal.signal(signal.SIGINT, interrupted)
    if code != 0:
        file.unlink(missing_ok=True)
        raise RaftosError(f"the editor {editor!r} exited with {code}, so nothing was changed")
    # Many editors append a final newline; drop it if the value had none.
    return after if before.endswith(b"\n") else after.removesuffix(b"\n")


def _write(client: Client, key: str, item: Item | None, value: bytes) -> dict[str, Any]:
    """Write the value if the key has not changed since `item` was read. Raises Conflict otherwise."""
    from raftos.state.domains.kv import Compare, TxnPut, TxnWritten

    compare = Compare(key, version=0) if item is None else Compare(key, revision=item.revision)
    left_ms = None
    if item is not None and item.expires_ms is not None:  # Preserve the TTL, which a plain put would clear.
        left_ms = max(1, item.expires_ms - int(time.time() * 1000))
    done = client.kv.txn(compare=[compare], writes=[TxnPut(key, value, left_ms)])
    (written,) = done.results
    assert isinstance(written, TxnWritten)
    return {"key": key, "version": written.version, "revision": done.revision}
