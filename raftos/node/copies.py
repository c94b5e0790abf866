"""Reports copies of members, and keeps a copied cluster's API calls away from its original."""

from __future__ import annotations

from pathlib import Path

import msgspec

from raftos.config import Config, next_port
from raftos.consensus.holders import read_holders
from raftos.consensus.takeover import Takeover
from raftos.member.member import Member
from raftos.rpc.cluster import Alarm


def attach(member: Member, takeover: Takeover) -> None:
    """Have the member report a warning for each rejected copy of a member."""

    def warning(member_id: str, address: str) -> Alarm:
        holder = takeover.holders.address_of(member_id)
        message = f"its address is {holder}, and a copy that advertises {address} was rejected; stop the copy"
        return Alarm("DUPLICATE_MEMBER", message, member.roster.name_of(member_id))

    member.add_warning_source(lambda: [warning(*each) for each in takeover.holders.copies_to_report()])


def without_originals(member: Member) -> Config:
    """Return the member's configuration without the voters that may be in the original cluster."""
    config = member.config
    voters = (each for each in config.voters if not member.roster.avoids(each.id, each.peer_address))
    return msgspec.structs.replace(config, voters=tuple(voters))


def may_be_original(member: Member, takeover: Takeover, endpoint: str) -> bool:
    """Return whether an endpoint may belong to the cluster that this one was copied from."""
    return bool(takeover.holders.abandoned) and endpoint not in member.roster.endpoints()


def repair_endpoints(config: Config, recorded: list[str]) -> list[str]:
    """Return the endpoints at which a damaged member may request its repair.

    A copy must not rejoin in its original's place.
    """
    stored = read_holders(Path(config.data_dir))
    voters = (each for each in config.voters if (each.id, each.peer_address) not in stored.abandoned)
    known = [*recorded, *(each.endpoint for each in voters)]
    own = stored.holders.get(config.member_id)
    if own and own.address != config.effective_peer_address and config.peer_seeds:
        return [each for each in known if each and next_port(each.partition("//")[2]) in config.peer_seeds]
    return known
