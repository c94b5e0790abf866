"""Reads a job's script: its interpreter, and its PEP 723 dependencies locked by uv. Blocks."""

from __future__ import annotations

import codecs
import hashlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftos.common.documents import parse_toml
from raftos.common.home import home
from raftos.common.textinput import decode, read_bytes, warn, wide_encoding
from raftos.errors import InvalidInput, RaftosError

MAX_SCRIPT_BYTES = 16 << 20
LOCK_S = 600


class Script(NamedTuple):
    content: bytes
    interpreter: list[str]
    is_python: bool
    environment: dict[str, bytes]
    """The files from which uv installs the dependencies, if there are any."""


def read_script(file: Path) -> Script:
    """A script saved on Windows is converted to UTF-8 and LF. Raises InvalidInput, OSError."""
    content = read_bytes(file, MAX_SCRIPT_BYTES)
    if content.startswith(b"\x7fELF"):
        return Script(content, [], False, {})
    if wide_encoding(content):
        content = decode(content, str(file)).encode()
    content = content.removeprefix(codecs.BOM_UTF8)
    if b"\r" in content.partition(b"\n")[0]:
        content = re.sub(b"\r\n?", b"\n", content)
    text = content.decode(errors="replace").replace("\r\n", "\n")
    shebang = text.partition("\n")[0][2:].strip() if text.startswith("#!") else ""
    uses_uv = "uv run" in shebang
    if not (file.suffix.lower() == ".py" or "python" in shebang or uses_uv):
        default = "bash" if file.suffix.lower() == ".bash" else "sh"
        if b"\r\n" in content and b"\0" not in content:  # Not converted: a here-document may need them.
            line = content.count(b"\n", 0, content.index(b"\r\n")) + 1
            warn(
                f"{file}, line {line} ends with CRLF but line 1 with LF, so the CR becomes part of the "
                "command; save the file with one kind of line end"
            )
        return Script(content, shebang.split(maxsplit=1) or [default], False, {})
    if block := _dependency_block(text, file):
        return Script(content, ["python3"], True, {"env.py": block, "env.py.lock": _lock(block, file)})
    return Script(content, shebang.split(maxsplit=1) if shebang and not uses_uv else ["python3"], True, {})


def _blocks(text: str) -> Iterator[str]:
    """Yield the comments between each `# /// script` and its `# ///`."""
    body: list[str] | None = None
    for line in text.split("\n"):
        if body is None:
            body = [] if line.rstrip(" \t") == "# /// script" else None
        elif line.rstrip(" \t") == "# ///":
            yield "".join(body)
            body = None
        elif line == "#" or line.startswith("# "):
            body.append(f"{line}\n")
        else:
            body = None


def _dependency_block(text: str, file: Path) -> bytes | None:
    blocks = list(_blocks(text))
    if len(blocks) > 1 or (not blocks and re.search(r"(?m)^# /// script\s*$", text)):
        raise InvalidInput(f"{file}: expected one `# /// script` block of comments that ends with `# ///`")
    body = "".join(blocks)
    try:
        metadata = parse_toml(re.sub("(?m)^# ?", "", body))
    except InvalidInput as error:
        raise InvalidInput(f"{file}: in the `# /// script` block: {error}") from error
    if not metadata.get("dependencies"):
        return None
    if "requires-python" not in metadata:  # Otherwise uv would require this machine's version on the nodes.
        body = f'# requires-python = ">=3.11"\n{body}'
    return f"# /// script\n{body}# ///\n".encode()


def _lock(block: bytes, file: Path) -> bytes:
    """Resolve once for each block and index. The versions in SCRIPT.lock are kept where they still fit."""
    beside = Path(f"{file}.lock")
    existing = read_bytes(beside, MAX_SCRIPT_BYTES) if beside.exists() else b""
    settings = sorted((key, value) for key, value in os.environ.items() if key.startswith("UV_"))
    cached = home() / "job-locks" / hashlib.sha256(repr((block, existing, settings)).encode()).hexdigest()
    with suppress(FileNotFoundError):
        return cached.read_bytes()
    import tempfile

    home().mkdir(mode=0o700, parents=True, exist_ok=True)
    cached.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cached.parent) as directory:
        script, lock = Path(directory, "env.py"), Path(directory, "env.py.lock")
        script.write_bytes(block)
        if existing:
            lock.write_bytes(existing)
        _resolve(script, file)
        lock.replace(cached)
    return cached.read_bytes()


def _resolve(script: Path, original: Path) -> None:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', os.defpath)}"
    if (uv := shutil.which("uv", path=path)) is None:
        raise InvalidInput(f"{original} has dependencies, which need uv: pip install 'raftos-cluster[jobs]'")
    try:
        subprocess.run(
            [uv, "lock", "--quiet", "--color", "never", "--script", script],
            env={"UV_PYTHON_DOWNLOADS": "never", **os.environ, "PATH": path},
            stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=LOCK_S, check=True,
        )  # fmt: skip
    except subprocess.CalledProcessError as error:
        message = " ".join(error.stderr.split())
        raise InvalidInput(f"cannot resolve the dependencies of {original}: {message}") from error
    except subprocess.TimeoutExpired as error:
        raise RaftosError(f"uv did not resolve the dependencies of {original} within {LOCK_S} s") from error
