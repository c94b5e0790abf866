"""Collects a host's facts, and changes nothing."""

import hashlib
import os
import socket
import sqlite3
import ssl
from contextlib import closing, suppress
from dataclasses import asdict
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from urllib.parse import quote, urlsplit

from .addresses import API_PORT, with_port
from .backups import BACKUP_FILES, has_max_age, has_timer
from .builds import PYTHON, abandoned_builds, find_program, installed_builds
from .client import settled_status
from .model import (
    BACKUP_RECORD_FILE,
    BOOTSTRAP_FILE,
    PAUSED_FILE,
    REQUEST_FILE,
    STAMP,
    Daemon,
    Data,
    Facts,
    Json,
)
from .mounts import is_locked, is_unmounted, is_volatile
from .system import read_text
from .unit import Unit, read_environment, read_json

PROBE_TIMEOUT_S = 5


def inspect() -> Json:
    member = Unit("member")
    has_config = (member.folder / "member.json").exists()
    facts = Facts(
        python=PYTHON,
        member=_inspect_daemon(member),
        agent=_inspect_agent(Unit("agent")),
        builds=installed_builds(),
        abandoned_builds=abandoned_builds(),
        rotation=(read_text(member.rotation_file) or "").split(),
        secrets=(read_text(member.secret_file) or "").lower().split(),
        has_unloaded_secrets=member.has_unloaded_secrets(),
        is_from_init=has_config and not (member.folder / "seat.json").exists(),
        may_bootstrap=Path(BOOTSTRAP_FILE).exists(),
        unfinished_request=read_text(REQUEST_FILE),
        was_restored_paused=Path(PAUSED_FILE).exists(),
        backup_files={path: text for path in BACKUP_FILES if (text := read_text(path))},
        has_backup_timer=has_timer(),
        backup_record=read_json(Path(BACKUP_RECORD_FILE)),
    )
    if member.pid and has_config and find_program():
        facts.status = settled_status()
        if Unit("member").pid != member.pid:
            facts.member.running = None
    if facts.status and facts.status["leader"]:
        facts.has_backup_max_age = has_max_age()
    if member.pid and facts.member.address:
        facts.member.certificates = certificates_at([facts.member.address])
    if facts.status is None:
        facts.stored_level = stored_level(member.folder / "data/state/state.sqlite3")
    return {"facts": asdict(facts)}


def stored_level(state_file: Path) -> int:
    """Return the stored feature level, or 0. The daemon itself still rejects a state of a newer level."""
    return query_state(state_file, "SELECT value FROM tallies WHERE name = 'cluster.level'")


def query_state(state_file: Path, query: str) -> int:
    """Return a number from the state's last checkpoint, or 0. Takes no lock, and creates no file."""
    try:
        with closing(sqlite3.connect(f"file:{quote(str(state_file))}?mode=ro&immutable=1", uri=True)) as db:
            row = db.execute(query).fetchone()
    except sqlite3.Error:
        return 0
    return row[0] if row else 0


def _inspect_agent(unit: Unit) -> Daemon:
    agent = _inspect_daemon(unit)
    agent.cluster_id = read_json(unit.folder / "data/agent/output-clusters.json").get("current") or None
    urls = unit.variables.get("RAFTOS_ENDPOINTS", "").replace(",", " ").split()
    agent.endpoints = [url.removeprefix("https://").rstrip("/") for url in urls]
    agent.has_live_endpoint = agent.cluster_id is not None and any(map(_is_live, agent.endpoints))
    if agent.has_live_endpoint:
        agent.certificates = certificates_at(agent.endpoints)
    return agent


def _probe_context() -> ssl.SSLContext:
    """Return a context that verifies nothing. A probe has no credential, and may reach any cluster."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _is_live(endpoint: str) -> bool:
    with suppress(OSError, HTTPException, UnicodeError):
        address = with_port(endpoint, API_PORT)
        connection = HTTPSConnection(address, timeout=PROBE_TIMEOUT_S, context=_probe_context())
        with closing(connection):
            connection.request("GET", "/livez")
            return connection.getresponse().status == HTTPStatus.OK
    return False


def certificates_at(endpoints: list[str]) -> list[str]:
    """Return a digest of the certificate of each endpoint that responds, which identifies its member."""
    digests = []
    for endpoint in endpoints:
        with suppress(OSError, ValueError):
            url = urlsplit(f"//{with_port(endpoint, API_PORT)}")
            plain = socket.create_connection((url.hostname, url.port or API_PORT), PROBE_TIMEOUT_S)
            # Without SNI, because clusters can share the certificate that they serve under a public name.
            with plain, _probe_context().wrap_socket(plain) as connection:
                certificate = connection.getpeercert(binary_form=True) or b""
                digests.append(hashlib.sha256(certificate).hexdigest())
    return digests


def _inspect_daemon(unit: Unit) -> Daemon:
    config = unit.config()
    key_source = read_json(unit.folder / "data.keyring").get("source")
    key_file = unit.variables.get("RAFTOS_ENCRYPTION_KEY_FILE") or (key_source or {}).get("file")
    key_files = filter(None, (key_file, unit.variables.get("RAFTOS_SECRET_FILE")))
    return Daemon(
        data=data_state(unit.folder, is_member=unit.kind == "member"),
        folder=str(unit.folder),
        node_id=config.get("member_id"),
        name=config.get("name"),
        address=(config.get("advertised_endpoint") or "").removeprefix("https://") or None,
        cluster=config.get("cluster"),
        cluster_id=config.get("cluster_id"),
        is_masked=unit.properties["LoadState"] == "masked",
        is_enabled=unit.properties.get("UnitFileState") == "enabled",
        drop_in=read_text(unit.drop_in_file),
        settings=unit.settings,
        adopted=read_environment(unit.adopted_file) if STAMP in unit.settings else unit.settings,
        running=unit.running_variables(),
        key_source=key_source,
        volatile_keys=[each for each in key_files if is_volatile(Path(each))],
    )


def data_state(folder: Path, *, is_member: bool) -> Data:
    data = folder / "data"
    if is_unmounted(data):
        return "unmounted"
    if is_locked(folder):
        return "locked"
    has_config = os.path.lexists(folder / "member.json")
    if not is_member:
        return "present" if has_config else "empty"
    if (folder / "rejoin").exists():
        return "partial"
    if (data / "removed.json").exists():
        return "removed"
    if has_config:
        # The daemon unlocks its own encryption when it starts.
        return "present" if (data / "journal").exists() or is_locked(data) else "partial"
    if (folder / "restore.json").exists():
        return "empty"  # The daemon discards a half-restored state.
    return "partial" if data.exists() and any(data.iterdir()) else "empty"
