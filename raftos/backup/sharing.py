"""Keeps apart the backups of clusters that have the same target, by mistake or on purpose.

A cluster is known by its id, which a recovery keeps, and a restore or a reinstallation changes. It adds a
backup only where it has one, where it was restored from, or where its operator says so. A rejected cluster
takes no lock, so it cannot make the owner's backup fail. Clusters that share a target take turns.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

from raftos.backup.target import Target
from raftos.common.backoff import backoff
from raftos.common.textinput import WARNINGS
from raftos.errors import Conflict, Denied, InvalidInput, NotFound, Unauthorized

TURN_S = 6 * 3600.0
"""How long a writer waits for a shared target: as long as the chart lets another cluster's backup run."""
FIRST_PAUSE_S = 0.5
"""A small backup takes about this long."""
MAX_PAUSE_S = 10.0
"""Bounds the requests to the target, and the time until a cancellation is noticed."""


class Writer(NamedTuple):
    """The cluster that is to add a backup."""

    cluster_id: str
    restored_from: str | None
    may_share: bool

    def require_admitted(self, target: Target, cluster_ids: set[str]) -> None:
        """Raise Conflict if the target, which has backups of `cluster_ids`, belongs to other clusters."""
        if self.may_share or not cluster_ids or cluster_ids & {self.cluster_id, self.restored_from}:
            return
        raise Conflict(
            f"{target} has only backups of {_named(cluster_ids)}, and this is cluster {self.cluster_id[:8]}; "
            "nothing was changed. Give each cluster its own target. To add to this one, as after a "
            "reinstallation, give --shared-target, or set backup.sharedTarget in the Helm chart"
        )


def clusters_to_prune(
    target: Target,
    cluster_ids: set[str],
    find_caller: Callable[[bool], str | None],
    *,
    of_cluster: str | None,
    across_clusters: bool,
) -> set[str]:
    """Choose among `cluster_ids`, the clusters that have backups in the target.

    `find_caller(is_needed)` returns the id of the caller's cluster, or None if none responds.
    Raises InvalidInput, NotFound, Conflict.
    """
    if of_cluster is not None and across_clusters:
        raise InvalidInput("--of-cluster excludes --across-clusters")
    if across_clusters or not cluster_ids:
        return cluster_ids
    if of_cluster is not None:
        return {named_cluster(target, cluster_ids, of_cluster)}
    is_shared = len(cluster_ids) > 1
    try:
        caller = find_caller(is_shared)
    except (Denied, Unauthorized) as error:  # A cluster has responded, and the backups may be another's.
        raise Conflict(
            f"cannot tell whether {target} has this cluster's backups, so nothing was pruned; log in again, "
            f"or name a cluster with --of-cluster. The login failed: {error.message}"
        ) from error
    if caller in cluster_ids:
        return {caller}
    if caller is not None:
        raise Conflict(
            f"{target} has only backups of {_named(cluster_ids)}, and this is cluster {caller[:8]}; nothing "
            "was pruned. Check the target, or name a cluster with --of-cluster"
        )
    if is_shared:
        raise Conflict(
            f"{target} has backups of {_named(cluster_ids)}, and no cluster responded; nothing was pruned. "
            "Connect to your cluster, or name it with --of-cluster"
        )
    return cluster_ids


def named_cluster(target: Target, cluster_ids: set[str], prefix: str) -> str:
    """Return the one id that starts with `prefix`. Raises NotFound."""
    matches = [each for each in cluster_ids if prefix and each.startswith(prefix)]
    if len(matches) != 1:
        raise NotFound(f"{prefix!r} matches {len(matches)} clusters in {target}; see `raftos backup ls`")
    return matches[0]


@contextmanager
def taking_turns(target: Target, *, is_shared: bool, on_wait: Callable[[], None]) -> Iterator[None]:
    """Lock a target. Raises Conflict if it has another writer; a shared one only after `TURN_S`."""
    deadline = time.monotonic() + TURN_S
    with ExitStack() as stack:
        for attempt, pause_s in enumerate(backoff(FIRST_PAUSE_S, MAX_PAUSE_S)):
            try:
                stack.enter_context(target.lock())
                break
            except Conflict:
                if not is_shared or time.monotonic() > deadline:
                    raise
            if attempt == 0:
                logging.getLogger(WARNINGS).warning("waiting for another backup or prune in %s", target)
            on_wait()
            # Two writers that store their leases together both withdraw, so they must not retry together.
            time.sleep(random.uniform(pause_s / 2, pause_s))  # noqa: S311 - jitter
        yield


def _named(cluster_ids: Collection[str]) -> str:
    noun = "cluster" if len(cluster_ids) == 1 else "clusters"
    return f"{noun} {', '.join(sorted(each[:8] for each in cluster_ids))}"
