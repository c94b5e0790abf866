"""Bootstrap decisions, and the crash safety of a member's directory."""

from __future__ import annotations

import random
import shutil
from itertools import count
from pathlib import Path

import msgspec
import pytest

from raftos.errors import Denied, RaftosError, StartupError, Unreachable
from raftos.host.retained import MEMBERSHIP
from raftos.node.bootstrap.decision import Abort, Bootstrap, Follow, Join, KeepPolling, Step, decide
from raftos.node.bootstrap.folder import Folder
from raftos.rpc.cluster import Founder, Seed
from tests.unit.node.member_folders import HOSTS, member, start

UNREACHABLE = Unreachable("its name is unknown")
OTHER_SECRET = Denied("it is not a member of this cluster, by its certificate")


def seed(name: str, state: str = "waiting", **more: object) -> Seed:
    seeds = HOSTS if state == "waiting" else ()
    about = {"state": state, "id": f"id-{name}", "name": name, "peer_address": f"{name}:4002"}
    return msgspec.convert({**about, "endpoint": f"https://{name}:4001", "seeds": seeds, **more}, Seed)


def founder(name: str) -> Founder:
    return Founder(f"id-{name}", name, f"{name}:4002", f"https://{name}:4001")


ALL = tuple(map(founder, "abc"))
OLD = seed("c", "member", cluster_id="1", founders=(founder("c"),))


@pytest.mark.parametrize(
    ("own", "answers", "step"),
    [
        ("a", [seed("a"), seed("b"), seed("c")], Bootstrap(ALL)),
        ("b", [seed("a"), seed("b"), seed("c")], KeepPolling),
        ("a", [seed("a"), seed("b"), UNREACHABLE], KeepPolling),
        ("a", [seed("a"), UNREACHABLE, UNREACHABLE], KeepPolling),
        ("a", [seed("a"), seed("b"), OLD], Join(("c:4001",))),
        ("a", [seed("a"), UNREACHABLE, OLD], Join(("c:4001",))),
        ("b", [seed("a", "member", founders=ALL), seed("b"), UNREACHABLE], Follow),
        ("a", [seed("a"), seed("b", "member", cluster_id="2"), OLD], KeepPolling),
        ("a", [seed("a"), seed("b"), seed("c", "removed")], KeepPolling),
        ("a", [seed("a"), seed("b"), seed("c", seeds=("c:4001",))], KeepPolling),
        ("a", [seed("a"), seed("b"), seed("b")], KeepPolling),
        ("a", [seed("a"), seed("b"), seed("c", may_bootstrap=False)], KeepPolling),
        ("a", [seed("a"), seed("b"), seed("c", encrypted=True)], KeepPolling),
        ("a", [seed("a", encrypted=True), seed("b"), seed("c", allows_plaintext=True)], KeepPolling),
        ("a", [seed(name, encrypted=True) for name in "abc"], Bootstrap(ALL)),
        (
            "a",
            [seed(name, encrypted=name == "a", allows_plaintext=name != "a") for name in "abc"],
            Bootstrap(ALL),
        ),
        ("a", [seed("a"), OTHER_SECRET, UNREACHABLE], Abort),
        ("a", [seed("a"), OTHER_SECRET, seed("c")], KeepPolling),
    ],
)
def test_bootstrap_step_follows_from_the_seeds_responses(
    own: str, answers: list[Seed | RaftosError], step: Step | type[Step]
) -> None:
    """Covers each row of the table in `decision.py`, and each case in which bootstrap must wait."""
    found = decide(seed(own), dict(zip(HOSTS, answers, strict=True)))
    assert found == step if not isinstance(step, type) else isinstance(found, step)


def test_member_that_may_not_bootstrap_still_joins():
    own = seed("a", may_bootstrap=False)
    assert decide(own, dict(zip(HOSTS, (own, seed("b"), OLD), strict=True))) == Join(("c:4001",))


def test_cluster_found_through_the_service_prevents_bootstrap() -> None:
    """All seeds have lost their data, but members that joined later are still running."""
    answers = dict(zip(HOSTS, map(seed, "abc"), strict=True))
    assert decide(seed("a"), {"10.0.0.4:4001": seed("d", "member"), **answers}) == Join(("10.0.0.4:4001",))
    assert isinstance(decide(seed("a"), {"10.0.0.4:4001": UNREACHABLE, **answers}), KeepPolling)


class Hosts:
    """Three simulated hosts that start, stop and lose their disks at random."""

    def __init__(self, chance: random.Random) -> None:
        self.chance = chance
        self.ids = count()
        self.begun = 0
        self.runs = dict.fromkeys("abc", False)
        self.disks = {name: self.empty(name) for name in "abc"}

    def empty(self, name: str) -> Seed:
        return seed(name, id=f"{name}{next(self.ids)}")

    def answers(self, own: str) -> dict[str, Seed | RaftosError]:
        reached = {name for name in "abc" if name == own or (self.runs[name] and self.chance.random() < 0.8)}
        return {f"{name}:4001": self.disks[name] if name in reached else UNREACHABLE for name in "abc"}

    def turn(self) -> None:
        """Apply one random event to one host."""
        name = self.chance.choice("abc")
        own = self.disks[name]
        if not self.runs[name] or self.chance.random() < 0.2:
            self.runs[name] = not self.runs[name]
        elif own.state == "waiting":
            self.take(own, decide(own, self.answers(name)))
        elif self.chance.random() < 0.1:
            self.disks[name] = self.empty(name)

    def take(self, own: Seed, step: Step) -> None:
        changes: dict[str, object] = {}
        match step:
            case Bootstrap(founders):
                with_data = [disk.name for disk in self.disks.values() if disk.state == "member"]
                assert not with_data, f"{own.name} bootstraps a cluster beside that of {with_data}"
                changes = {"cluster_id": f"x{next(self.ids)}", "founders": founders}
            case Follow(member):
                changes = {"cluster_id": member.cluster_id, "founders": member.founders}
            case Join(hosts):
                found = self.disks[hosts[0][0]].cluster_id
                members = [disk.name for disk in self.disks.values() if disk.cluster_id == found]
                if sum(self.runs[name] for name in members) < len(HOSTS) // 2 + 1:
                    return  # Joining needs a quorum.
                changes = {"cluster_id": found}
            case _:
                return
        self.disks[own.name] = seed(own.name, "member", id=own.id, **changes)
        self.begun += isinstance(step, Bootstrap)


@pytest.mark.slow
def test_no_bootstrap_while_a_disk_has_another_clusters_data() -> None:
    """200 random histories of 400 steps, with stops, unreachable hosts and lost disks."""
    for number in range(200):
        machines = Hosts(random.Random(number))
        for _ in range(400):
            machines.turn()
        assert machines.begun


# The member's directory.


def test_restart_updates_addresses_and_keeps_the_identity(tmp_path: Path) -> None:
    before = member(tmp_path).config()
    assert before is not None
    updated = Folder(
        start(tmp_path, advertise="z:5001", listen="10.0.0.7:5001", tasks=False)
    ).update_addresses(before)
    assert updated.member_id == before.member_id
    assert updated.cluster_id == "c1"
    assert updated.tasks is False
    assert updated.api_address == "10.0.0.7:5001"
    assert updated.peer_address == "10.0.0.7:5002"
    assert updated.effective_endpoint == "https://z:5001"
    assert updated.effective_peer_address == "z:5002"


def test_reset_of_a_removed_member_resumes_after_a_crash(tmp_path: Path) -> None:
    """The directory counts as removed until the last step; then only the file contents remain."""
    for stop in range(len(MEMBERSHIP) + 1):
        folder = tmp_path / str(stop)
        folder.mkdir()
        made = member(folder)
        old_id = made.own_id()
        (folder / "data" / "removed.json").write_text("{}")
        (folder / "data" / "files").mkdir()
        assert made.belonged_in_this_incarnation()
        assert not Folder(start(folder, incarnation="pod-2")).belonged_in_this_incarnation()
        made.config_file.unlink()
        for name in MEMBERSHIP[:stop]:
            part = folder / "data" / name
            part.unlink() if part.is_file() else part.rmdir()
        assert made.is_removed is True
        assert made.config() is None
        made.forget()
        assert [each.name for each in (folder / "data").iterdir()] == ["files"]
        assert made.is_removed is False
        assert made.config() is None
        assert made.own_id() != old_id


def test_id_is_replaced_only_if_it_has_been_a_members(tmp_path):
    """With an empty journal, the old id could vote twice in a term, or against a committed entry."""
    folder = member(tmp_path)
    old_id = folder.own_id()
    folder.config_file.unlink()
    shutil.rmtree(folder.data)
    new_id = folder.unused_id()
    assert new_id != old_id
    assert folder.unused_id() == new_id


@pytest.mark.parametrize("lost", [["member.json"], ["member.json", "data/identity.json"]])
def test_data_without_a_configuration_is_not_taken_for_a_new_member(tmp_path: Path, lost: list[str]) -> None:
    folder = member(tmp_path)
    for name in lost:
        (tmp_path / name).unlink()
    before = set(tmp_path.rglob("*"))
    with pytest.raises(StartupError, match="holds data"):
        folder.config()
    assert set(tmp_path.rglob("*")) == before
