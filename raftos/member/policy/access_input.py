"""Rejects tokens and policies that are almost certainly typing errors.

Released versions have committed such commands, so a member checks this before a proposal, and not in apply.
"""

from __future__ import annotations

import re

from raftos.errors import InvalidInput
from raftos.state.domains.access import (
    CreatePersonalToken,
    CreateTeamToken,
    CreateToken,
    RotateToken,
    SetPolicy,
    UpdatePolicy,
)
from raftos.state.domains.access.grants import ACTIONS, KINDS
from raftos.state.limits import shown

MAX_LIFETIME_YEARS = 1_000
"""Keeps an expiry well before the year 9999, after which Python cannot show a date."""
_YEAR_MS = 366 * 24 * 3600 * 1000

_NAMED_KINDS = "|".join(kind for kind in KINDS if kind not in ACTIONS)
_SECOND_GRANT = re.compile(rf"[,\s](?:(?:{_NAMED_KINDS}):|(?:{'|'.join(ACTIONS)})(?:[,\s]*$|,))")
"""A pattern may contain commas and spaces, so they count as separators only before another grant."""


def check_new_token(command: CreateToken | CreatePersonalToken | CreateTeamToken) -> None:
    """Raise InvalidInput for a blank name or an endless lifetime."""
    if not command.name.strip():
        raise InvalidInput("the token's name has only spaces; name what the token is for")
    check_lifetime(command)


def check_lifetime(command: CreateToken | CreatePersonalToken | CreateTeamToken | RotateToken) -> None:
    if command.ttl_ms is not None and command.ttl_ms > MAX_LIFETIME_YEARS * _YEAR_MS:
        raise InvalidInput(
            f"a token's lifetime is at most {MAX_LIFETIME_YEARS:,} years; one without a lifetime lasts until "
            "it is revoked"
        )


def check_separate_grants(command: SetPolicy | UpdatePolicy) -> None:
    """Raise InvalidInput for a grant such as `kv:a/ tasks`, which would be stored as one prefix."""
    for grant in (*command.read, *command.write):
        if _SECOND_GRANT.search(grant):
            raise InvalidInput(
                f"{shown(grant)} looks like several grants; give each in its own option or line. If it is "
                "one folder, end it with a /"
            )
