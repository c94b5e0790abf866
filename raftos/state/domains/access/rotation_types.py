"""The commands that give a token a new secret."""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from raftos.levels import TOKEN_ROTATION_SINCE
from raftos.state.command import Answers, Command, described
from raftos.state.domains.access.types import MAX_ID_BYTES, CreateToken, OriginField, Token, TokenId
from raftos.state.limits import check_name, check_number

MAX_REPLACED = 10
"""How many replaced secrets of one token may be valid at a time."""


class RotateToken(Command, frozen=True, tag="access.rotate_token"):
    """Give a token a new secret and expiry. It keeps its id, its policies and all that it owns.

    The client generates the secret as for a new token. Rejected with `not_found`, `denied` for the caller's
    own token, `conflict` for a user's token, and `limit_reached` when too many old secrets are still valid.
    """

    since: ClassVar[int] = TOKEN_ROTATION_SINCE

    id: TokenId
    secret_id: Annotated[
        str, described("The public part of the new secret.", minLength=1, maxLength=MAX_ID_BYTES)
    ]
    hash: Annotated[str, described("The SHA-256 of the new secret, as 64 hexadecimal digits.")]
    overlap_ms: Annotated[int, described("How long earlier secrets stay valid, at most.", minimum=0)]
    ttl_ms: Annotated[int | None, described("The lifetime from now; null: as long as before.", minimum=1)] = (
        None
    )
    origin: OriginField = msgspec.UNSET

    def validate(self) -> None:
        check_name("id", self.id, MAX_ID_BYTES)
        check_name("secret_id", self.secret_id, MAX_ID_BYTES)
        check_number("overlap_ms", self.overlap_ms, 0)
        CreateToken(self.secret_id, self.hash, self.id, ttl_ms=self.ttl_ms).validate()


class RotatePersonalToken(RotateToken, frozen=True, tag="access.rotate_personal_token"):
    """Give one of the caller's personal tokens a new secret and expiry, as `access.rotate_token` does."""


ROTATION_ANSWERS: Answers = {RotateToken: Token, RotatePersonalToken: Token}
