"""Decides from the seeds' responses whether to create a cluster, join one or wait.

| responses                                                 | step                                       |
|-----------------------------------------------------------|--------------------------------------------|
| some are in a cluster that lists this member as a founder | `Follow`: start with the same founders     |
| some are in a cluster                                     | `Join` it                                  |
| they are in several clusters                              | `KeepPolling` until all but one stop       |
| none is in a cluster, and one has `--no-bootstrap`        | `KeepPolling` until a member starts        |
| only some have an encryption key, without `--plaintext`   | `KeepPolling` until the others have either |
| all seeds respond, and all hosts found are empty          | `Bootstrap` on the first seed; others poll |
| some have another secret, and none has this one           | `Abort`                                    |
| anything else                                             | `KeepPolling`, with the reason             |

Bootstrap needs all seeds, not just a majority, because the missing ones may hold an existing cluster's data.
Otherwise a first seed with an emptied disk could replace that cluster with a new one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from raftos.encryption.key_source import SET_KEY
from raftos.errors import REJOIN_ADVICE, Denied, RaftosError
from raftos.rpc.cluster import Founder, Seed


@dataclass(frozen=True)
class Bootstrap:
    """Bootstrap a cluster with these founders as its voters."""

    founders: tuple[Founder, ...]


@dataclass(frozen=True)
class Follow:
    """Start as a founder of the cluster that the first seed has bootstrapped."""

    member: Seed


@dataclass(frozen=True)
class Join:
    """Join the cluster of these members."""

    hosts: tuple[str, ...]


@dataclass(frozen=True)
class KeepPolling:
    reason: str


@dataclass(frozen=True)
class Abort:
    """Fail the startup, because waiting would not help."""

    reason: str


Step = Bootstrap | Follow | Join | KeepPolling | Abort
Answers = Mapping[str, Seed | RaftosError]
"""Each host's bootstrap state, or the error of querying it. Includes this member if it is a seed."""


def decide(own: Seed, answers: Answers) -> Step:
    """Return the next bootstrap step of `own`, a member with an empty directory."""
    found = {host: each for host, each in answers.items() if isinstance(each, Seed) and each.id != own.id}
    members = {host: each for host, each in found.items() if each.state == "member"}
    if len({each.cluster_id for each in members.values()}) > 1:
        names = ", ".join(sorted(f"{each.name} to {each.cluster_id}" for each in members.values()))
        return KeepPolling(f"its seeds belong to different clusters ({names}); stop the unwanted ones")
    for each in members.values():
        if any(founder.id == own.id for founder in each.founders):
            return Follow(each)
    if members:
        return Join(tuple(members))
    if reason := other_secret(answers, own.id):
        return Abort(reason)
    return _decide_bootstrap(own, answers)


def other_secret(answers: Answers, own_id: str) -> str | None:
    """An error message if some hosts reject this member's secret and none accepts it; otherwise None."""
    others = [each for each in answers.values() if not isinstance(each, Seed) or each.id != own_id]
    denials = [each for each in others if isinstance(each, Denied)]
    if not denials or any(isinstance(each, Seed) for each in others):
        return None
    return f"{denials[0].message}; give all members the same secret file"


def _decide_bootstrap(own: Seed, answers: Answers) -> Step:
    """Return the next step when no responding host belongs to a cluster."""
    for seed in (own, *answers.values()):
        if isinstance(seed, Seed) and not seed.may_bootstrap:
            return KeepPolling(
                f"no seed responds as a member, and {seed.name} has --no-bootstrap (RAFTOS_BOOTSTRAP=false); "
                "start a seed that has data, or allow a new cluster on all seeds"
            )
    missing = {host: each for host, each in answers.items() if not isinstance(each, Seed)}
    if missing:
        # Report unresponsive hosts by their seed names if possible, because the IP addresses found through
        # DNS would list the same hosts again.
        named = [host for host in own.seeds if host in missing] or list(missing)
        why = missing[named[0]]
        assert isinstance(why, RaftosError)
        return KeepPolling(
            f"bootstrap requires all seeds to be reachable and empty; missing: {', '.join(named)} "
            f"({why.message})"
        )
    responding = [each for each in answers.values() if isinstance(each, Seed)]
    if reason := _disagreement(own, responding) or _missing_key(responding):
        return KeepPolling(reason)
    seeds = [each for host, each in answers.items() if host in own.seeds and isinstance(each, Seed)]
    for attribute in ("id", "name"):
        if len({getattr(each, attribute) for each in seeds}) != len(seeds):
            return KeepPolling(
                f"two of the seeds are one machine, or share the name {own.name}; each needs a unique name"
            )
    first = answers[own.seeds[0]]
    assert isinstance(first, Seed)
    if first.id != own.id:
        return KeepPolling(f"{first.name} is about to bootstrap the cluster")
    # On a restore, the first seed is the only initial voter: it alone has the state, and empty voters could
    # outvote it. The other seeds join later.
    if own.restores:
        seeds = [first]
    return Bootstrap(tuple(Founder(each.id, each.name, each.peer_address, each.endpoint) for each in seeds))


def _disagreement(own: Seed, seeds: Sequence[Seed]) -> str | None:
    """Return an error message if a seed would not create the same cluster as `own`; otherwise None."""
    for each in seeds:
        if each.state == "removed":
            return f"{each.name} was removed from a cluster, which may still exist; {REJOIN_ADVICE}"
        if each.restores != own.restores:
            return f"only one of {each.name} and {own.name} has --restore-from; give it to all or none"
        if each.seeds != own.seeds:
            return f"{each.name} was started with other seeds than {own.name}; give all the same ones"
    return None


def _missing_key(seeds: Sequence[Seed]) -> str | None:
    """Return an error message if a seed would store in plaintext what another encrypts; otherwise None."""
    encrypted = [each.name for each in seeds if each.encrypted]
    undeclared = [each.name for each in seeds if not (each.encrypted or each.allows_plaintext)]
    if not (encrypted and undeclared):
        return None
    return (
        f"{encrypted[0]} is encrypted at rest, but {undeclared[0]} would store its data unencrypted; "
        f"{SET_KEY} for {undeclared[0]}, or give it --plaintext, and restart it"
    )
