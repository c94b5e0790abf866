"""Reads a job's script: its interpreter, and its PEP 723 dependencies locked by uv. Blocks."""

from __future__ import annotations

import codecs
import json
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from raftos.client.jobs.resolver import OLDEST_PYTHON, find_uv, resolve_once, run_uv
from raftos.client.jobs.sbatch import asks_for_array, warn_of_directives
from raftos.common.documents import parse_toml
from raftos.common.textinput import decode, read_bytes, warn, wide_encoding
from raftos.errors import InvalidInput

MAX_SCRIPT_BYTES = 16 << 20
_ANY_NODE = re.compile(r"(>=3(\.(\d|10|11)(\.0)?)?(,<4(\.0)?)?)?")
"""A `requires-python` that every Python which can run the launcher satisfies."""
_HARMLESS_OPTION = re.compile(
    r"-[qvsn]+|python3?|--(script|quiet|verbose|isolated|frozen|locked|offline|exact|refresh|native-tls|"
    r"system-certs|no-(project|cache|progress|config|sync)|)"
)
_HINTS = {
    ".pl": "start it with `#!/usr/bin/env perl`",
    ".ipynb": "convert it with `jupyter nbconvert --to script`",
}


class Script(NamedTuple):
    content: bytes
    interpreter: list[str]
    is_python: bool
    environment: dict[str, bytes]
    """The files from which uv installs the dependencies, if there are any."""
    is_slurm_array: bool = False


def read_script(file: Path) -> Script:
    """Read a script, and determine its interpreter and dependencies.

    A script saved on Windows is converted to UTF-8 and LF. Raises InvalidInput, OSError.
    """
    content = read_bytes(file, MAX_SCRIPT_BYTES)
    if content.startswith(b"\x7fELF"):
        return Script(content, [], False, {})
    if wide_encoding(content):
        content = decode(content, str(file)).encode()
    content = content.removeprefix(codecs.BOM_UTF8)
    if b"\r" in content.partition(b"\n")[0]:
        content = re.sub(b"\r\n?", b"\n", content)
    text = content.decode(errors="replace").replace("\r\n", "\n")
    warn_of_directives(file, text)
    return _interpreted(file, content, text)._replace(is_slurm_array=asks_for_array(text))


def _interpreted(file: Path, content: bytes, text: str) -> Script:
    """Choose the interpreter of a script in text form, and lock its dependencies."""
    shebang = text.partition("\n")[0][2:].strip() if text.startswith("#!") else ""
    uses_uv = "uv run" in shebang
    if not (file.suffix.lower() == ".py" or "python" in shebang or uses_uv):
        if not shebang and (hint := _HINTS.get(file.suffix.lower())):
            raise InvalidInput(f"{file} is not a shell or Python script; {hint}")
        default = "bash" if file.suffix.lower() == ".bash" else "sh"
        if b"\r\n" in content and b"\0" not in content:  # Not converted: a here-document may need them.
            line = content.count(b"\n", 0, content.index(b"\r\n")) + 1
            warn(
                f"{file}, line {line} ends with CRLF but line 1 with LF, so the CR becomes part of the "
                "command; save the file with one kind of line end"
            )
        return Script(content, shebang.split(maxsplit=1) or [default], False, {})
    if block := _dependency_block(text, file, _uv_options(shebang, file)):
        return Script(content, ["python3"], True, {"env.py": block, "env.py.lock": _lock(block, file)})
    return Script(content, shebang.split(maxsplit=1) if shebang and not uses_uv else ["python3"], True, {})


def _blocks(text: str) -> Iterator[str]:
    """Yield the comments between each `# /// script` and the first `# ///` that is not inside a string."""
    body: list[str] | None = None
    invalid = None
    for line in [*text.split("\n"), ""]:
        if body is None:
            body = [] if line.rstrip(" \t") == "# /// script" else None
        elif line == "#" or line.startswith("# "):
            if line.rstrip(" \t") == "# ///":
                invalid = "".join(body)  # Until it has been parsed.
                with suppress(InvalidInput):
                    _metadata(invalid)
                    yield invalid
                    body = invalid = None
            if body is not None:
                body.append(f"{line}\n")
        else:
            yield from filter(None, [invalid])
            body = invalid = None


def _metadata(body: str) -> dict[str, Any]:
    """Parse the comment lines of a `# /// script` block as TOML."""
    return parse_toml(re.sub("(?m)^# ?", "", body))


def _uv_options(shebang: str, file: Path) -> dict[str, Any]:
    """Return the options of `uv run` in a `#!` line, as keys of a script block. Raises InvalidInput."""
    asked: dict[str, Any] = {}
    try:
        words = iter(shlex.split(shebang.partition("uv run")[2], comments=True))
    except ValueError as error:
        raise InvalidInput(f"{file}: cannot parse the `#!` line ({error}); correct its quotes") from None
    unsupported = []
    for word in words:
        flag, _, value = word.partition("=")
        if flag in {"--with", "-w"}:
            # A comma separates requirements, unless it is between extras or version bounds.
            packages = re.split(r",(?![^\[]*\])\s*(?=\w)", value or next(words, ""))
            asked.setdefault("dependencies", []).extend(packages)
        elif flag in {"--python", "-p"}:
            version = (value or next(words, "")).removeprefix("python")
            if re.fullmatch(r"[\d.]+|[<>=!~].*|", version):
                asked["requires-python"] = f"=={version}.*" if version[:1].isdigit() else version
            else:
                unsupported.append(flag)
        elif not _HARMLESS_OPTION.fullmatch(word):
            unsupported.append(word)
    if unsupported:
        # Only the flags are named, because a value such as an index URL may have a password.
        flags = (
            " ".join(word.partition("=")[0] for word in unsupported if word.startswith("-")) or unsupported[0]
        )
        raise InvalidInput(
            f"{file}: a job cannot apply `uv run {flags}`; delete that from the `#!` line, and name the "
            "libraries in a `# /// script` block or with --project"
        )
    return asked


def _dependency_block(text: str, file: Path, asked: dict[str, Any]) -> bytes | None:
    """Return the script's PEP 723 block, merged with `asked`; None if it needs no environment."""
    blocks = list(_blocks(text))
    if len(blocks) > 1 or (not blocks and re.search(r"(?m)^# /// script\s*$", text)):
        raise InvalidInput(f"{file}: expected one `# /// script` block of comments that ends with `# ///`")
    body = "".join(blocks)
    try:
        metadata = _metadata(body)
    except InvalidInput as error:
        raise InvalidInput(f"{file}: in the `# /// script` block: {error}") from error
    listed = metadata.get("dependencies", [])
    if asked and ("tool" in metadata or not isinstance(listed, list)):
        raise InvalidInput(f"{file}: move the options of `uv run` into the `# /// script` block")
    if asked:
        metadata |= asked | {"dependencies": [*listed, *asked.get("dependencies", ())]}
        body = "".join(f"# {key} = {json.dumps(value, default=str)}\n" for key, value in metadata.items())
    if not metadata.get("dependencies"):
        wanted = str(metadata.get("requires-python", "")).replace(" ", "")
        if _ANY_NODE.fullmatch(wanted):
            return None
        if find_uv() is None:
            warn(f"{file} requires Python {wanted}, which is ignored because uv is not installed")
            return None
    if "requires-python" not in metadata:  # Otherwise uv would require this machine's version on the nodes.
        body = f'# requires-python = ">={OLDEST_PYTHON}"\n{body}'
    return f"# /// script\n{body}# ///\n".encode()


def _lock(block: bytes, file: Path) -> bytes:
    """Resolve a dependency block with uv, and return the lock file.

    The versions in SCRIPT.lock are kept where they still fit.
    """
    beside = Path(f"{file}.lock")
    existing = read_bytes(beside, MAX_SCRIPT_BYTES) if beside.exists() else b""

    def resolve(directory: Path) -> bytes:
        """Run `uv lock` on the block in an empty directory, and return the lock file."""
        script = directory / "env.py"
        lock = directory / "env.py.lock"
        script.write_bytes(block)
        if existing:
            lock.write_bytes(existing)
        run_uv(file, None, "lock", "--script", script)
        return lock.read_bytes()

    return resolve_once((block, existing), resolve)
