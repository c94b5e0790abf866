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


def test_definition_has_the_name_the_index_and_the_variables_that_are_no_secrets(tmp_path):
    env = {"RAFTOS_JOB_SECRET": "hunter2", "EMPTY": "", "RAFTOS_AUTO_CHECKPOINT": "true"}

    async def scenario(api):
        submission = {"spec": {**SPEC, "env": env}, "count": 3, "name": "nightly"}
        array = (await api.post("/v1/tasks/submit", submission)).json["id"]
        whole = (await api.get(f"/v1/tasks/definition?id={array}")).json
        assert whole["name"] == "nightly"
        assert whole["env"] == ["RAFTOS_JOB_SECRET"]
        assert whole["spec"]["env"] == {"EMPTY": "", "RAFTOS_AUTO_CHECKPOINT": "true"}
        last = (await api.get(f"/v1/tasks/definition?id={array}.3")).json
        assert last["spec"]["env"] == whole["spec"]["env"] | {
            "RAFTOS_TASK_INDEX": "2",
            "RAFTOS_TASK_COUNT": "3",
        }

    run(tmp_path, scenario)


def test_search_finds_a_task_id_an_item_and_a_quoted_command(tmp_path):
    async def scenario(api):
        submission = {"spec": {**SPEC, "argv": ["echo", "a b"]}, "items": ["Plum.csv", "pear.csv"]}
        array = (await api.post("/v1/tasks/submit", submission)).json["id"]
        counts = {f"{array}.2": 1, f"{array}.3": 0, "plum": 1, "fig": 0, "echo%20'a%20b'": 1}
        for text, count in counts.items():
            assert len((await api.get(f"/v1/tasks/submissions?search={text}")).json["items"]) == count, text

    run(tmp_path, scenario)
