"""What a sync decides for one name. Letters stand for contents, and "" for no entry."""

import pytest

from raftos.client.files.dir_sync.decision import (
    UNKNOWN,
    Seen,
    accept_destination,
    decide,
    resolve_intent,
    side_with_old_mode,
)

SYNCED = Seen("a", "a")
VERDICTS = [
    # record, local, stored: up, down, both
    (SYNCED, "a", "a", "same same same"),
    (SYNCED, "b", "a", "upload keep upload"),
    (SYNCED, "a", "b", "keep download download"),
    (SYNCED, "", "a", "delete_stored download delete_stored"),
    (SYNCED, "a", "", "upload delete_local delete_local"),
    (SYNCED, "b", "b", "same same same"),
    (SYNCED, "", "", "same same same"),
    (SYNCED, "b", "c", "keep keep conflict"),
    (SYNCED, "b", "", "upload keep upload"),
    (SYNCED, "", "b", "keep download download"),
    (SYNCED, "/", "a", "upload download upload"),
    (SYNCED, "/", "b", "keep download conflict"),
    (Seen(), "a", "", "upload keep upload"),
    (Seen(), "", "a", "keep download download"),
    (Seen(), "a", "b", "keep keep conflict"),
    (Seen(stored="b"), "a", "b", "upload keep conflict"),
    (Seen(stored="b"), "", "b", "delete_stored download download"),
    (Seen(local="a"), "a", "", "upload delete_local upload"),
    (Seen("a", "multipart"), "a", "multipart", "same same same"),
    (Seen("a", "multipart"), "b", "multipart", "upload keep upload"),
    (Seen(UNKNOWN, UNKNOWN), "a", "b", "keep keep conflict"),
    (Seen(UNKNOWN, UNKNOWN), "a", "", "upload keep upload"),
]


@pytest.mark.parametrize(("seen", "local", "stored", "verdicts"), VERDICTS)
def test_verdicts(seen, local, stored, verdicts):
    assert [decide(each, seen, local, stored) for each in ("up", "down", "both")] == verdicts.split()


@pytest.mark.parametrize("direction", ["up", "down"])
def test_mirror_keeps_nothing(direction):
    for seen, local, stored, _ in VERDICTS:
        assert decide(direction, accept_destination(direction, seen, local, stored), local, stored) != "keep"


@pytest.mark.parametrize(
    ("intended", "found", "resolved"),
    [
        ("b", "b", Seen("b", "b")),
        ("b", "a", SYNCED),
        ("b", "c", Seen(UNKNOWN, UNKNOWN)),
        ("", "", Seen()),
        ("", "a", SYNCED),
    ],
)
def test_interrupted_change(intended, found, resolved):
    assert resolve_intent(Seen("a", "a", None, "stored", intended), found) == resolved


@pytest.mark.parametrize(
    ("recorded", "local", "stored", "side"),
    [
        (0o644, 0o755, 0o644, "stored"),
        (0o644, 0o644, 0o755, "local"),
        (0o644, 0o600, 0o755, "local"),
        (None, 0o644, 0o755, "local"),
        (0o644, 0o644, None, None),
        (0o644, 0o755, None, "stored"),
        (None, None, 0o755, None),
    ],
)
def test_modes(recorded, local, stored, side):
    assert side_with_old_mode(Seen("a", "a", recorded), local, stored) == side
