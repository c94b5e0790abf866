"""The queries behind the dashboard's task pages."""

from raftos.state.domains.tasks import summaries
from tests.unit.api.harness import run

SPEC = {"argv": ["echo"], "env": {"TOKEN": "hunter2"}, "where": {"pool": "absent"}}


def test_search_continues_at_its_cursor(tmp_path, monkeypatch):
    monkeypatch.setattr(summaries, "MAX_SEARCHED", 2)

    async def scenario(api):
        for word in ("Übung", "other", "other"):
            await api.post("/v1/tasks/submit", {"spec": {**SPEC, "argv": [word]}, "count": 3})
        path = "/v1/tasks/submissions?search=%C3%BCb"
        first = (await api.get(path)).json
        assert first["items"] == []
        second = (await api.get(f"{path}&cursor={first['cursor']}")).json
        assert [row["states"] for row in second["items"]] == [{"pending": 3}]
        assert second["cursor"] is None
        assert (await api.get(f"{path}&cursor=x")).status == 400
        await api.post("/v1/tasks/cancel", {"id": second["items"][0]["id"] + ".1"})
        states = (await api.get("/v1/tasks/summary")).json["states"]
        assert {state: count for state, count in states.items() if count} == {"pending": 8, "cancelled": 1}

    run(tmp_path, scenario)


def test_environment_values_are_neither_shown_nor_searched(tmp_path):
    async def scenario(api):
        array = (await api.post("/v1/tasks/submit", {"spec": SPEC, "items": ["a", "b"]})).json["id"]
        found = await api.get(f"/v1/tasks/definition?id={array}.2")
        assert found.json["env"] == ["TOKEN"]
        assert found.json["items"] == ["b"]
        assert found.json["count"] == 1
        assert b"hunter2" not in found.body
        assert (await api.get("/v1/tasks/submissions?search=hunter2")).json["items"] == []
        assert (await api.get(f"/v1/tasks/definition?id={array}.3")).status == 404

    run(tmp_path, scenario)
