"""The list of all domains, and the lookup tables derived from it.

To add a domain, create its package and add it to `DOMAINS`. The API's routes, the documentation and the SDK's
types come from `OFFERED`, `QUERIES` and `Domain.answers`. Clients import only each domain's types, not this
module.
"""

from __future__ import annotations

from raftos.state.command import Command, Query, tag_of
from raftos.state.domain import Domain, decoder_of
from raftos.state.domains.access import domain as access
from raftos.state.domains.agents import domain as agents
from raftos.state.domains.audit import domain as audit
from raftos.state.domains.authority import domain as authority
from raftos.state.domains.chat import domain as chat
from raftos.state.domains.cluster import domain as cluster
from raftos.state.domains.etcd import domain as etcd
from raftos.state.domains.files import domain as files
from raftos.state.domains.inodes import domain as inodes
from raftos.state.domains.kv import domain as kv
from raftos.state.domains.ledger import domain as ledger
from raftos.state.domains.members import domain as members
from raftos.state.domains.quota import domain as quota
from raftos.state.domains.replicated import domain as replicated
from raftos.state.domains.secrets import domain as secrets
from raftos.state.domains.services import domain as services
from raftos.state.domains.sessions import domain as sessions
from raftos.state.domains.tasks import domain as tasks
from raftos.state.domains.transfers import domain as transfers
from raftos.state.domains.triggers import domain as triggers
from raftos.state.domains.usage import domain as usage
from raftos.state.domains.volumes import domain as volumes

DOMAINS: tuple[Domain, ...] = (
    members.DOMAIN,
    kv.DOMAIN,
    chat.DOMAIN,
    quota.DOMAIN,
    cluster.DOMAIN,
    agents.DOMAIN,
    tasks.DOMAIN,
    services.DOMAIN,
    volumes.DOMAIN,
    transfers.DOMAIN,
    triggers.DOMAIN,
    sessions.DOMAIN,
    access.DOMAIN,
    audit.DOMAIN,
    files.DOMAIN,
    inodes.DOMAIN,
    etcd.DOMAIN,
    ledger.DOMAIN,
    usage.DOMAIN,
    authority.DOMAIN,
    replicated.DOMAIN,
    secrets.DOMAIN,
)


COMMANDS: dict[str, type[Command]] = {tag_of(kind): kind for domain in DOMAINS for kind in domain.commands}
QUERIES: dict[str, type[Query]] = {tag_of(kind): kind for domain in DOMAINS for kind in domain.queries}

OFFERED: dict[str, type[Command]] = {tag_of(kind): kind for domain in DOMAINS for kind in domain.offered}

EVENTS: dict[str, str] = {
    tag_of(kind): kind.__struct_fields__[0] for domain in DOMAINS for kind in domain.events
}
"""For each event tag, the name of the event's first field, which watchers filter by."""

CONTENTS = frozenset(tag_of(kind) for domain in DOMAINS for kind in domain.contents)
"""The tags of events that can carry content, such as the new value, for watchers that request it."""

command_decoder = decoder_of(COMMANDS.values())
"""Decodes one msgpack command of any domain."""

query_decoder = decoder_of(QUERIES.values())
"""Decodes one msgpack query of any domain."""
