"""Finds the audiences that see the same part of some events, so that those are rendered once for them.

The members of a team have different grants, but only the grants that an event touches decide who sees it.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Sequence
from functools import partial

from raftos.member.policy.events import Audience, Event, Read, resources_in, tasks_in
from raftos.member.policy.tasks import numbers_of, owners_of


class Views:
    """The views of one round of events. `prefix_lengths` has the length of each audience's every grant."""

    def __init__(self, events: Sequence[Event], prefix_lengths: Collection[int], read: Read) -> None:
        resources = {resource for event in events for resource in resources_in(event)}
        self._prefixes = {resource[:length] for resource in resources for length in prefix_lengths}
        self._has_secrets = any(resource.startswith("secret:") for resource in resources)
        tasks = [task for event in events for task in tasks_in(event)]
        self._owners: frozenset[int] = read(partial(owners_of, ids=tasks)) if tasks else frozenset()

    def of(self, audience: Audience) -> Hashable:
        """Return a value that is equal only for audiences who see the same. Raises NotReady."""
        grants = audience.grants
        named_secrets = grants.named_secrets if self._has_secrets else None
        owners = self._owners
        if owners and grants.restricted:
            owners = owners.intersection(audience.read(partial(numbers_of, principal=audience.principal)))
        return grants.restricted, audience.read_prefixes & self._prefixes, named_secrets, owners
