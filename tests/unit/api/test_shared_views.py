"""Watchers whose grants show the same events share their rendering, and no others do."""

import random
from collections import defaultdict
from contextlib import AsyncExitStack

from raftos.api.http import sse
from raftos.member.policy.events import Audience, covers_watch
from raftos.member.policy.views import Views
from raftos.state.domains.access.grants import Grants, compile_grants
from tests.unit.api.restricted import run
from tests.unit.api.watcher import Watcher

NAMES = ["/a", "/a/b", "/ab", "/b", "/b/a"]
GRANTS = [f"{kind}:{name}" for kind in ("kv", "files", "chat", "secret", "service") for name in NAMES]
GRANTS += ["kv:", "kv:lock/", "kv:lock//a", "files:/", "chat:/a*", "service:/a$"]


def random_event(rng):
    name = rng.choice(NAMES)
    return rng.choice(
        [
            {"type": "kv.written", "key": name},
            {"type": "kv.locked", "name": name},
            {"type": "chat.posted", "room": name},
            {"type": "files.written", "path": name},
            {"type": "files.moved", "path": name, "to": rng.choice(NAMES), "kind": "file"},
            {"type": "files.stored", "group": 1, "upload": 1},
            {"type": "secrets.written", "name": name},
            {"type": "services.changed", "name": name},
            {"type": "quota.changed", "name": name},
        ]
    )


def random_audience(rng):
    grants = Grants(
        restricted=rng.random() < 0.9,
        read=compile_grants(rng.sample(GRANTS, rng.randrange(5)), None),
        named_secrets=rng.choice([None, None, frozenset(rng.sample(NAMES, 2))]),
    )
    return Audience(grants, "", read=None)


def test_audiences_with_one_view_see_the_same_events():
    rng = random.Random(1)
    audiences = [random_audience(rng) for _ in range(60)]
    lengths = {len(prefix) for audience in audiences for prefix in audience.grants.read}
    for _ in range(300):
        events = [random_event(rng) for _ in range(rng.randint(1, 3))]
        views = Views(events, lengths, read=None)
        seen = defaultdict(list)
        for audience in audiences:
            seen[views.of(audience)].append([audience(event) for event in events])
        assert len(seen) < len(audiences)
        for first, *others in seen.values():
            assert others == [first] * len(others)


def test_covered_watch_carries_only_what_its_audience_would_see():
    rng = random.Random(2)
    covered = 0
    for _ in range(5_000):
        audience = random_audience(rng)
        topics = frozenset(random_event(rng)["type"] for _ in range(rng.randint(1, 2)))
        wanted = sse.Filter(topics, rng.choice(["", "lock/", "lock//a", *NAMES]))
        if covers_watch(audience.grants, topics, wanted.prefix):
            covered += audience.grants.restricted
            filtered = sse.Filter(topics, wanted.prefix, audience=audience)
            for event in (random_event(rng) for _ in range(20)):
                assert wanted.select(event) == filtered.select(event)
    assert covered > 20


async def next_event(watcher):
    while (message := await watcher.next()).kind == "bookmark":
        pass
    return message.data


def test_team_shares_events_but_not_a_move_to_one_members_other_team(tmp_path, monkeypatch):
    rendered = []
    render = sse.render

    def counting(batches, event_filter):
        data = render(batches, event_filter)
        rendered.extend([data] if data else [])
        return data

    async def scenario(api, admin):
        async with AsyncExitStack() as stack:
            watchers = {}
            for name, teams in {"ann": ["red", "blue"], "bob": ["red"], "cat": ["red"]}.items():
                await admin.access.set_policy(name, write=[f"files:/{each}" for each in (name, *teams)])
                token = await admin.access.create_token("user", name=name, policies=[name])
                watcher = Watcher(api, "topic=files.written,files.moved,files.removed", token=token.token)
                watchers[name] = await stack.enter_async_context(watcher)
                await watcher.until("bookmark")
            monkeypatch.setattr(sse, "render", counting)
            await admin.files.put("/red/f", b"")
            for watcher in watchers.values():
                assert (await next_event(watcher))["path"] == "/red/f"
            assert len(rendered) == 1
            await admin.files.mv("/red/f", "/blue/f")
            assert (await next_event(watchers["ann"]))["to"] == "/blue/f"
            for name in ("bob", "cat"):
                removal = await next_event(watchers[name])
                assert removal["type"] == "files.removed"
                assert "to" not in removal

    run(tmp_path, scenario)
