"""The secrets and the admin's token on the controller. A secret is never overwritten without a copy."""

import hashlib
import re
import secrets
from collections.abc import Callable
from pathlib import Path

from ..module_utils.model import Failure
from ..module_utils.system import read_text, rename, write_file
from .planner.types import Saved

IGNORED = ("/secret", "/secret.*", "/admin-token", "/.*.draft")


class Credentials:
    """`decrypt` returns the path of a file's plaintext, which differs if ansible-vault has encrypted it."""

    def __init__(self, directory: Path, decrypt: Callable[[str], str]) -> None:
        self._directory = directory
        self._decrypt = decrypt

    def load(self) -> Saved:
        return Saved(
            unused_secret=secrets.token_hex(32),
            secret=self._read_secret("secret"),
            new_secret=self._read_secret("secret.new"),
            admin_token=self._read("admin-token"),
            cluster_id=self._read("cluster-id"),
        )

    def encrypted_files(self) -> set[Path]:
        files = (self._directory / "secret", self._directory / "admin-token")
        return {file for file in files if (read_text(file) or "").startswith("$ANSIBLE_VAULT;")}

    def save_login(self, token: str, cluster_id: str) -> None:
        if self._read("admin-token") != token:
            self._write("admin-token", token)
        self._write("cluster-id", cluster_id)

    def save_secret(self, secret: str) -> None:
        if self._read_secret("secret") != secret:
            self._archive_secret()
            self._write("secret", secret)

    def begin_rotation(self, old: str, new: str) -> None:
        self.save_secret(old)
        self._write("secret.new", new)

    def finish_rotation(self) -> None:
        self._archive_secret()
        rename(self._directory / "secret.new", self._directory / "secret")

    def _archive_secret(self) -> None:
        if stored := read_text(self._directory / "secret"):
            self._write(f"secret.old-{hashlib.sha256(stored.encode()).hexdigest()[:8]}", stored.strip())

    def _read_secret(self, name: str) -> str | None:
        text = self._read(name)
        if text is None:
            return None
        if not re.fullmatch(r"[0-9a-fA-F]{64}", text):
            raise Failure(f"{self._directory / name} must hold one secret of 64 hexadecimal digits")
        return text.lower()

    def _read(self, name: str) -> str | None:
        file = self._directory / name
        if not file.exists():
            return None
        return (read_text(self._decrypt(str(file))) or "").strip()

    def _write(self, name: str, text: str) -> None:
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        ignored = (read_text(self._directory / ".gitignore") or "").splitlines()
        ignored += [pattern for pattern in IGNORED if pattern not in ignored]
        write_file(self._directory / ".gitignore", "\n".join(ignored) + "\n")
        write_file(self._directory / name, text + "\n")
