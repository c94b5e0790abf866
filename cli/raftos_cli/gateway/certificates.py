"""The gateway's certificates, from a file and from secrets. An invalid one never replaces a valid one."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence

from cryptography import x509

from raftos.client.secrets import BlockingSecrets
from raftos.common.textinput import read_text
from raftos.errors import InvalidInput, NotFound
from raftos.state.domains.secrets import Secret

MAX_FILE_BYTES = 1024 * 1024
_PEM_BLOCK = re.compile(r"-----BEGIN [A-Z0-9 ]+-----[A-Za-z0-9+/=\s]+-----END [A-Z0-9 ]+-----")


class Certificates:
    """`check(pem)` raises InvalidInput if HAProxy rejects a certificate. No error quotes a key."""

    def __init__(
        self, file: str | None, names: Sequence[str], secrets: BlockingSecrets, check: Callable[[str], None]
    ) -> None:
        self.names = names
        self.by_secret: dict[str, str] = {}
        self._file = file
        self._secrets = secrets
        self._check = check
        self._from_file = ""
        self._file_text: str | None = None
        self._versions: dict[str, Secret] = {}
        self._rejections: dict[str | None, str | None] = {}
        """Why the latest value of a secret, or of the file (None), is not in use."""

    def current(self) -> list[str]:
        """Return the PEM of each usable certificate, that of the file first."""
        return list(filter(None, [self._from_file, *map(self.by_secret.get, self.names)]))

    def refresh_file(self) -> None:
        """Load the certificate file if it has changed. Raises RaftosError while the file is unusable."""
        if self._file is not None and (text := read_text(self._file, MAX_FILE_BYTES)) != self._file_text:
            self._from_file = self._choose(None, text, self._from_file)
            self._file_text = text
        if reason := self._rejections.get(None):
            raise InvalidInput(f"{self._file} {reason}")

    def refresh_secret(self, name: str) -> None:
        """Load a secret's certificate if its version has changed, since every read is audited.

        Raises RaftosError while the secret is unusable.
        """
        version = next((each for each in self._secrets.list(name) if each.name == name), None)
        if version is None:
            raise NotFound(f"the secret {name} does not exist, or the token has no grant for it")
        if version != self._versions.get(name):
            text = self._secrets.get(name).decode(errors="replace")
            self.by_secret[name] = self._choose(name, text, self.by_secret.get(name, ""))
            self._versions[name] = version
        if reason := self._rejections.get(name):
            raise InvalidInput(f"the secret {name} (version {version.version}) {reason}")

    def _choose(self, source: str | None, text: str, old: str) -> str:
        """Return the normalized PEM in `text`, or `old` if that is rejected, and record the reason."""
        lines = (line.strip() for block in _PEM_BLOCK.findall(text) for line in block.splitlines())
        pem = "".join(f"{line}\n" for line in lines if line)
        self._rejections[source] = reason = self._find_fault(pem, old)
        return old if reason else pem

    def _find_fault(self, pem: str, old: str) -> str | None:
        """Return why a certificate cannot replace `old`; None if it can."""
        if "PRIVATE KEY-----" not in pem or "CERTIFICATE-----" not in pem:
            return "must contain a certificate chain and its private key, as PEM"
        try:
            self._check(pem)
            if old and _has_expired(pem) and not _has_expired(old):
                return "holds an expired certificate"
        except (InvalidInput, ValueError) as error:
            return f"is invalid: {error}"
        return None


def _has_expired(pem: str) -> bool:
    return x509.load_pem_x509_certificate(pem.encode()).not_valid_after_utc.timestamp() < time.time()
