"""The secrets and the admin's token on the controller. A secret is never overwritten without a copy."""

import hashlib
import re
import secrets
from pathlib import Path
from typing import Any

from ..module_utils.model import Failure
from ..module_utils.system import read_text, rename, write_file
from .planner.types import Saved

IGNORED = ("/secret", "/secret.*", "/admin-token", "/.*.draft")
VAULT_HEADER = "$ANSIBLE_VAULT;"


class Credentials:
    """`vault` is Ansible's `VaultLib`, with the run's passwords."""

    def __init__(self, directory: Path, vault: Any) -> None:
        self._directory = directory
        self._vault = vault

    def load(self) -> Saved:
        return Saved(
            unused_secret=secrets.token_hex(32),
            secret=self._read_secret("secret"),
            new_secret=self._read_secret("secret.new"),
            admin_token=self._read("admin-token"),
            cluster_id=self._read("cluster-id"),
            is_drill=(self._directory / "drill").exists(),
        )

    def mark_drill(self) -> None:
        self._write("drill", "While this file exists, the cluster is a copy, and makes no backups.")

    def save_login(self, token: str, cluster_id: str) -> None:
        if self._read("admin-token") != token:
            self._write("admin-token", self._encrypt_like("admin-token", token))
        self._write("cluster-id", cluster_id)

    def save_secret(self, secret: str) -> None:
        if self._read_secret("secret") != secret:
            self._archive_secret()
            self._write("secret", self._encrypt_like("secret", secret))

    def begin_rotation(self, old: str, new: str) -> None:
        self.save_secret(old)
        self._write("secret.new", self._encrypt_like("secret", new))

    def finish_rotation(self) -> None:
        new = self._read_secret("secret.new")
        assert new is not None
        if self._ciphertext("secret"):  # It may have been encrypted during the rotation.
            self._write("secret.new", self._encrypt_like("secret", new))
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
        if ciphertext := self._ciphertext(name):
            return str(self._vault.decrypt(ciphertext), "utf-8-sig").strip()
        text = read_text(self._directory / name)
        return text and text.strip()

    def _ciphertext(self, name: str) -> str | None:
        text = read_text(self._directory / name)
        return text if text and text.startswith(VAULT_HEADER) else None

    def _encrypt_like(self, name: str, text: str) -> str:
        """Encrypt `text` with the vault password of the file `name`, if it has one."""
        ciphertext = self._ciphertext(name)
        if ciphertext is None:
            return text
        _, vault_id, password = self._vault.decrypt_and_get_vault_id(ciphertext)
        return str(self._vault.encrypt(text + "\n", password, vault_id), "utf-8").strip()

    def _write(self, name: str, text: str) -> None:
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        ignored = (read_text(self._directory / ".gitignore") or "").splitlines()
        ignored += [pattern for pattern in IGNORED if pattern not in ignored]
        write_file(self._directory / ".gitignore", "\n".join(ignored) + "\n")
        write_file(self._directory / name, text + "\n")
