"""Recognizes a member's directory that was moved or copied on its host."""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from raftos.config import Config, save
from raftos.errors import Conflict, InvalidInput
from raftos.host.home import CONFIG, Home


def relocate(home: Home, config: Config) -> Config:
    """Update the configuration's paths durably if the directory was moved, and return it.

    A move is detected when the secret is here but missing from its configured path. Paths that
    deliberately point elsewhere are kept. Raises Conflict if this is a copy of an existing directory,
    InvalidInput if files are missing.
    """
    data = Path(config.data_dir)
    secret = Path(config.secret_file)
    _check_not_a_copy(home, config, {data.parent, secret.parent})
    data_lost = _is_lost(home, data)
    secret_lost = _is_lost(home, secret)
    whole = data_lost and secret_lost and data.parent == secret.parent
    if secret_lost and not (home.folder / secret.name).exists():
        raise _incomplete(home, secret)
    if data_lost and not whole and (home.folder / data.name).exists():
        # Do not fall back to the data in this directory: it may be outdated, and the configured path only
        # unmounted.
        raise _incomplete(home, data)
    places: dict[str, str] = {}
    if secret_lost:
        places["secret_file"] = str(home.folder / secret.name)
    # The whole directory has moved. Its data directory need not exist, since only the first start creates
    # it.
    if whole:
        places["data_dir"] = str(home.folder / data.name)
    if places:
        config = msgspec.structs.replace(config, **places)
        save(home.config_file, config)
    return config


def _is_lost(home: Home, path: Path) -> bool:
    return path.parent.resolve() != home.folder and not path.exists()


def _incomplete(home: Home, lost: Path) -> InvalidInput:
    return InvalidInput(
        f"{home.folder} seems to have been moved: its {CONFIG} names {lost}, which does not exist; move "
        "the directory back, or correct that path"
    )


def _check_not_a_copy(home: Home, config: Config, places: set[Path]) -> None:
    """Raise Conflict if this directory's original still exists: two copies break Raft's safety."""
    for place in places:
        with contextlib.suppress(InvalidInput):
            there = Home(place)
            original = there.config() if there.folder != home.folder else None
            if original is not None and original.member_id == config.member_id:
                raise Conflict(
                    f"{home.folder} is a copy of {place}, and a member cannot run from a copy; `raftos "
                    f"start --data-dir {place}` starts the original"
                )
