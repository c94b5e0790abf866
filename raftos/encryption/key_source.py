"""The operator's key, which wraps a node's data key: 32 bytes as hex or base64, from a file or a command."""

from __future__ import annotations

import base64
import os
import re
import select
import signal
import stat
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import msgspec

from raftos.common.textinput import MAX_SECRET_BYTES, decode, read_text
from raftos.config import AgentConfig, Config
from raftos.errors import InvalidInput, StartupError

COMMAND_TIMEOUT_S = 30.0
SET_KEY = "set RAFTOS_ENCRYPTION_KEY_FILE or RAFTOS_ENCRYPTION_KEY_COMMAND"


class KeySource(msgspec.Struct, frozen=True, omit_defaults=True):
    """Exactly one of a file and a shell command."""

    file: str = ""
    command: str = ""

    def __str__(self) -> str:
        return f"the key file {self.file}" if self.file else "the key command"  # It may contain a token.

    def read(self) -> bytes:
        """Raises StartupError."""
        try:
            text = (_read_file(Path(self.file)) if self.file else _run(self.command)).strip()
        except (OSError, InvalidInput) as error:
            raise StartupError(
                f"cannot read {self}: {getattr(error, 'strerror', error)}; provide it, or name the key with "
                "RAFTOS_ENCRYPTION_KEY_FILE or RAFTOS_ENCRYPTION_KEY_COMMAND"
            ) from error
        if re.fullmatch("[0-9a-fA-F]{64}", text):
            return bytes.fromhex(text)
        if re.fullmatch("[A-Za-z0-9+/]{43}=", text):
            return base64.b64decode(text)
        raise StartupError(f"{self} must give 32 bytes as hex or base64, as `openssl rand -hex 32` does")


def source_of(file: str | None, command: str | None) -> KeySource | None:
    """Raises InvalidInput if both are given."""
    if file and command:
        raise InvalidInput("the encryption key comes from a file or from a command; set only one of them")
    if file:
        return KeySource(file=str(Path(file).absolute()))
    return KeySource(command=command) if command else None


def configured_source(config: Config | AgentConfig | None = None) -> KeySource | None:
    """The source that the environment names, or else the configuration. Raises InvalidInput."""
    variables = (os.environ.get(f"RAFTOS_ENCRYPTION_KEY_{kind}", "").strip() for kind in ("FILE", "COMMAND"))
    if (source := source_of(*variables)) or config is None:
        return source
    return source_of(config.encryption_key_file, config.encryption_key_command)


def reject_empty_key_variable() -> None:
    """Raise StartupError if the variable of a key's source is set, but empty."""
    for name in ("RAFTOS_ENCRYPTION_KEY_FILE", "RAFTOS_ENCRYPTION_KEY_COMMAND"):
        if not os.environ.get(name, "unset").strip():
            raise StartupError(
                f"{name} is empty, so the new node would store its data unencrypted; "
                "give it a value, or unset the variable"
            )


def _read_file(file: Path) -> str:
    mode = file.stat().st_mode
    if not stat.S_ISREG(mode):
        raise InvalidInput("it is not a regular file")
    if mode & (stat.S_IWGRP | stat.S_IRWXO):
        raise StartupError(f"the key file {file} is open to other users; run `chmod 600 {file}`")
    return read_text(file, MAX_SECRET_BYTES)


def _run(command: str) -> str:
    deadline = time.monotonic() + COMMAND_TIMEOUT_S
    output = b""
    with subprocess.Popen(
        ["/bin/sh", "-c", command], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, cwd="/", process_group=0
    ) as process:
        assert process.stdout is not None
        try:
            while select.select([process.stdout], [], [], max(deadline - time.monotonic(), 0))[0]:
                if not (block := os.read(process.stdout.fileno(), MAX_SECRET_BYTES)):
                    break
                output += block
                if len(output) > MAX_SECRET_BYTES:
                    raise InvalidInput(f"it printed more than {MAX_SECRET_BYTES:,} bytes")
            if code := process.wait(max(deadline - time.monotonic(), 0)):
                raise InvalidInput(f"it exited with code {code}")
        except subprocess.TimeoutExpired:
            raise InvalidInput(f"it did not finish within {COMMAND_TIMEOUT_S:g} s") from None
        finally:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
    return decode(output, "its output")
