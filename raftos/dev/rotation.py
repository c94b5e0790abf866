"""Keeps a local cluster usable while its secret is rotated."""

from __future__ import annotations

from raftos.client import contexts
from raftos.common.textinput import MAX_SECRET_BYTES, read_text
from raftos.dev.cluster import DevCluster
from raftos.security import keys


def update_authority(cluster: DevCluster) -> None:
    """Record the CAs of the secrets with which members now start."""
    if cluster.record.authority and (secrets := _secrets_of(cluster)):
        from raftos.security.certificates import Authority  # Slow to import.

        cluster.record.authority = "".join(Authority(each).pem for each in secrets)


def has_old_context(cluster: DevCluster) -> bool:
    """Whether the cluster's context has the administrator's token of the secret that is being replaced."""
    old = {keys.administrator(each).secret for each in _secrets_of(cluster)[1:]}
    stored = contexts.load().contexts.get(cluster.record.cluster) if old else None
    credential = keys.read(stored.token) if stored else None
    return credential is not None and credential.secret in old


def _secrets_of(cluster: DevCluster) -> list[bytes]:
    """Empty if the file is invalid, which the daemon reports."""
    try:
        return [bytes.fromhex(each) for each in read_text(cluster.secret_file, MAX_SECRET_BYTES).split()]
    except (OSError, ValueError):
        return []
