"""Decides from the seeds' responses whether to create a cluster, join one or wait.

| answers                                                      | step                                       |
|--------------------------------------------------------------|--------------------------------------------|
| some belong to a cluster that began with this member         | `Follow`: begin with the same list         |
| some belong to a cluster                                     | `Join` it                                  |
| they belong to several clusters                              | `Wait`: a person says which one is to stay |
| all seeds are here and empty, and so is everybody else found | the first one: `Begin`; the others: `Wait` |
| nobody here shares the secret, and somebody has another one  | `End`                                      |
| anything else                                                | `Wait`, and say for whom                   |

All seeds have to answer, and not a majority: those that are missing may hold the data of the cluster there
was. An emptied first member that began a cluster of its own would be the end of it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from raftos.errors import Denied, RaftosError
from raftos.rpc.cluster import Founder, Seed


@dataclass(frozen=True)
class Begin:
    """Begin a cluster in which all of these vote."""

    founders: tuple[Founder, ...]


@dataclass(frozen=True)
class Follow:
    """Take part in the cluster that the first seed began, from its first entry on."""

    member: Seed


@dataclass(frozen=True)
class Join:
    """Join the cluster of these members."""

    hosts: tuple[str, ...]


@dataclass(frozen=True)
class Wait:
    reason: str


@dataclass(frozen=True)
class End:
    """Waiting would not help."""

    reason: str


Step = Begin | Follow | Join | Wait | End
Answers = Mapping[str, Seed | RaftosError]
"""By host: what it said, or why it said nothing. The own seat of a seed has this member itself."""


def decide(own: Seed, answers: Answers) -> Step:
    """The next step of `own`, which is empty."""
    found = {host: each for host, each in answers.items() if isinstance(each, Seed) and each.id != own.id}
    members = {host: each for host, each in found.items() if each.state == "member"}
    if len({each.cluster_id for each in members.values()}) > 1:
        names = ", ".join(sorted(f"{each.name} to {each.cluster_id}" for each in members.values()))
        return Wait(f"its seeds belong to different clusters ({names}); stop the unwanted ones")
    for each in members.values():
        if any(founder.id == own.id for founder in each.founders):
            return Follow(each)
    if members:
        return Join(tuple(members))
    if reason := other_secret(answers, own.id):
        return End(reason)
    return _together(own, answers)


def other_secret(answers: Answers, own_id: str) -> str | None:
    """Why this member cannot speak to anybody; None if somebody shares its secret, or nobody is there."""
    others = [each for each in answers.values() if not isinstance(each, Seed) or each.id != own_id]
    strangers = [each for each in others if isinstance(each, Denied)]
    if not strangers or any(isinstance(each, Seed) for each in others):
        return None
    return f"{strangers[0].message}; give all members the same secret file"


def _together(own: Seed, answers: Answers) -> Step:
    """Nobody belongs to a cluster, as far as anybody answers."""
    missing = {host: each for host, each in answers.items() if not isinstance(each, Seed)}
    if missing:
        # Behind the service the same machines are found again, by addresses that tell people nothing.
        named = [host for host in own.seeds if host in missing] or list(missing)
        why = missing[named[0]]
        assert isinstance(why, RaftosError)
        return Wait(
            f"bootstrap requires all seeds to be reachable and empty; missing: {', '.join(named)} "
            f"({why.message})"
        )
    here = [each for each in answers.values() if isinstance(each, Seed)]
    for each in here:
        if each.state == "removed":
            return Wait(f"{each.name} was removed from a cluster, which may still exist; empty its directory")
        if each.restores != own.restores:
            return Wait(f"only one of {each.name} and {own.name} has --restore-from; give it to all or none")
        if each.seeds != own.seeds:
            return Wait(f"{each.name} was started with other seeds than {own.name}; give all the same ones")
    seeds = [each for host, each in answers.items() if host in own.seeds and isinstance(each, Seed)]
    for attribute in ("id", "name"):
        if len({getattr(each, attribute) for each in seeds}) != len(seeds):
            return Wait(
                f"two of the seeds are one machine, or share the name {own.name}; each needs a unique name"
            )
    first = answers[own.seeds[0]]
    assert isinstance(first, Seed)
    if first.id != own.id:
        return Wait(f"{first.name} is about to bootstrap the cluster")
    if own.restores:  # Only this seed has the state, and empty voters could outvote it. The others join.
        seeds = [first]
    return Begin(tuple(Founder(each.id, each.name, each.peer_address, each.endpoint) for each in seeds))
