"""What the dashboard's pages show and do, in a real browser on a real cluster."""

import json
import re
import shlex
import subprocess
from unittest.mock import ANY
from urllib.parse import quote

import pytest
from playwright.sync_api import expect

from tests.web.conftest import printed
from tests.web.pages import call, fact, page, submit, visit

__all__ = ["page"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]


def test_overview_counts_tasks_and_links_to_failures(page):
    before = call(page, "query", "tasks/summary")["states"]
    submit(page, "false", "broken", count=5)
    submit(page, "unplaceable", spec={"where": {"pool": "absent"}})
    summary = page.get_by_label("Task summary")
    expect(page.get_by_label("Needs attention")).to_contain_text("false 5 of its tasks failed")
    expect(summary).to_contain_text(f"{before['pending'] + 1} pending")
    summary.get_by_role("link", name=f"{before['failed'] + 5} failed", exact=True).click()
    expect(page.locator(".list")).to_contain_text("false broken")
    expect(page.locator(".list")).not_to_contain_text("unplaceable")


def test_array_is_one_row_and_filter_searches_past_the_first_page(page):
    nowhere = {"where": {"pool": "absent"}}
    submit(page, "Needle", count=30, spec=nowhere)
    for _ in range(100):
        submit(page, "hay", spec=nowhere)
    visit(page, "tasks")
    rows = page.locator(".list tbody tr")
    expect(rows).to_have_count(100)
    page.get_by_role("button", name="Older tasks").click()
    expect(rows.first).to_contain_text("Needle")
    page.get_by_label("Filter tasks").fill("needle")
    expect(page.get_by_role("button", name="Newer tasks")).to_have_count(0)
    expect(rows).to_have_text([re.compile(r"Needle.*30 pending")])
    rows.get_by_role("link").click()
    expect(page.locator(".pane .tasks li")).to_have_count(30)


def test_events_page_back_to_an_old_failure(page):
    task = submit(page, "false")
    visit(page, "events")
    failure = page.get_by_text(re.compile(f"task (false )?{task} failed"))  # The name loads later.
    expect(failure).to_be_visible()
    page.evaluate("""async () => {
        const { command } = await import("/page/live.js");
        const put = (key) => command("kv/put", { key: `bulk/${key}`, value: "" });
        for (let round = 0; round < 22; round++) await Promise.all([...Array(50).keys()].map(put));
    }""")
    page.reload()
    older = page.get_by_role("button", name="Show older events")
    expect(older).to_be_visible()
    expect(failure).to_have_count(0)
    older.click()
    expect(failure).to_be_visible()
    expect(older).to_have_count(0)
    page.get_by_label("Filter events").fill("bulk/")
    # Each minute of writes is one line.
    expect(page.locator(".feed li:not(:has-text('bulk/'))")).to_have_count(0)
    lines = page.locator(".feed li span").all_inner_texts()
    assert sum(int(line.split()[0].replace(",", "")) if " keys " in line else 1 for line in lines) == 1100


def test_task_shows_colours_progress_requests_and_usage(page):
    output = r"\033[32mgreen\033[0m <b>\n10%%\r50%%\r100%%\n"
    visit(page, "tasks/" + submit(page, "printf", output, spec={"needs": {"cpu": 250, "memory": 10**8}}))
    log = page.get_by_role("log")
    expect(log).to_have_text("green <b>\n100%")
    expect(log.get_by_text("green")).to_have_css("color", "rgb(23, 128, 77)")
    expect(fact(page, "Requested")).to_have_text("0.25 cores, 95.4 MiB memory")
    expect(fact(page, "CPU time")).to_have_text(re.compile(r"\d m?s"))
    expect(fact(page, "Peak memory")).to_be_visible()


def test_terminal_accepts_output_split_at_any_byte(page):
    script = """async (text) => {
        const terminal = new (await import("/page/terminal.js")).Terminal();
        for (const byte of new TextEncoder().encode(text)) terminal.write("stdout", Uint8Array.of(byte));
        return terminal.runs().map((run) => [run.text, run.style.color ?? ""]);
    }"""
    for text, runs in {
        "é😀\r\nab\bc": [["é😀\nac", ""]],
        "long\rX\nlong\r\x1b[KY": [["Xong\nY", ""]],
        "\x1b]0;title\x07\x1b[?25l\x1b(Ba": [["a", ""]],
        "\x1b[38;5;196ma\x1b[38;2;1;2;3mb\x1b[mc": [["a", "rgb(255,0,0)"], ["b", "rgb(1,2,3)"], ["c", ""]],
        "\x1b[38:2:0:1:2:3ma\x1b[38:2::4:5:6;58;5;0mb": [["a", "rgb(1,2,3)"], ["b", "rgb(4,5,6)"]],
    }.items():
        assert page.evaluate(script, text) == runs
    assert "earlier output" in page.evaluate(script, "\n" * 10_001)[0][0]


def test_node_shows_resources_labels_disk_and_axes(page):
    task = submit(page, "sleep", "100", count=2, spec={"needs": {"cpu": 125}, "where": {"node": "n2"}})
    visit(page, "nodes/n2")
    cells = page.get_by_role("row", name="cpu").get_by_role("cell")
    expect(cells).to_have_text(["cpu", re.compile(r"[1-9]\d* core"), "0.25 cores", "0 cores"])
    expect(fact(page, "Labels")).to_contain_text("node=n2")
    expect(fact(page, "Disk")).to_contain_text("B free of")
    expect(page.locator(".y-axis").first.locator("span")).to_have_text(["100%", "50%", "0%"])
    expect(page.locator(".chart .axis").first).to_contain_text("min ago")
    page.set_viewport_size({"width": 360, "height": 740})
    axis, plot = (page.locator(part).first.bounding_box() for part in (".y-axis", ".chart .lane"))
    assert (axis["y"], axis["height"]) == pytest.approx((plot["y"], plot["height"]), abs=6)
    call(page, "command", "tasks/cancel", id=task)
    expect(cells.nth(2)).to_have_text("0 cores")


def test_run_another_keeps_the_specification(page):
    spec = {
        "argv": ["echo", "two\nlines", "{}"], "env": {"MODE": "fast"}, "cwd": "/", "ports": ["http"],
        "needs": {"cpu": 125, "gpu": 1}, "where": {"node": "n1", "pool": "absent"},
        "time_limit_ms": 5000, "retries": 2, "losses": 1,
    }  # fmt: skip
    options = {
        "items": ["a", "b c"],
        "priority": 7,
        "parallel": 2,
        "together": 2,
        "after": [submit(page, "true")],
    }
    visit(page, "tasks/" + submit(page, spec=spec, **options))
    page.get_by_role("link", name="Run another like it").click()
    page.get_by_label("MODE").fill("fast")
    with page.expect_response("**/tasks/submit") as sent:
        page.get_by_role("button", name="Run", exact=True).click()
    assert sent.value.ok
    assert sent.value.request.post_data_json == {"spec": spec, "key": ANY, **options}


def test_retry_after_a_lost_response_submits_once(page):
    submitted = []

    def lose_response(route):
        submitted.append(route.fetch().json()["id"])
        route.abort()

    visit(page, "tasks/")
    page.route("**/tasks/submit", lose_response, times=1)
    page.get_by_label("Command").fill("true")
    with page.expect_event("requestfailed", lambda request: request.url.endswith("tasks/submit")):
        page.get_by_role("button", name="Run", exact=True).click()
    with page.expect_response("**/tasks/submit") as sent:
        page.get_by_role("button", name="Run", exact=True).click()
    assert submitted == [sent.value.json()["id"]]


def test_new_command_runs_in_a_shell(page):
    visit(page, "tasks/")
    page.get_by_label("Command").fill("echo $((6 * 7))")
    page.get_by_role("button", name="Run", exact=True).click()
    expect(page.get_by_role("log")).to_have_text("42")


def test_offered_commands_survive_the_shell(page, home):
    name = "-it's  $(echo x); *"
    call(page, "command", "kv/put", key=name, value="found")
    visit(page, f"keys/{quote(name)}")
    assert printed(page.locator("footer .command").inner_text(), home) == "found"
    printed(shlex.join(["raftos", "fs", "mkdir", f"/{name}"]), home)
    visit(page, f"files/{quote(name)}")
    offered = page.get_by_text("raftos fs put").inner_text()
    words = subprocess.check_output(["sh", "-c", rf"printf '%s\n' {offered}"], text=True, cwd=home)
    assert words.splitlines() == ["raftos", "fs", "put", "photo.jpg", f"/{name}/"]


def test_phone_has_legend_menu_dates_and_sign_out(page, home):
    page.set_viewport_size({"width": 360, "height": 740})
    assert page.locator(".legend").evaluate("legend => parseFloat(getComputedStyle(legend).fontSize)") >= 10
    printed("raftos token create --role viewer --policy unrestricted --ttl 1h", home)
    page.get_by_role("button", name="Menu").click()
    page.get_by_role("link", name="Tokens").click()
    expect(page.get_by_role("row", name="viewer-")).to_contain_text(re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d"))
    page.get_by_role("button", name="Menu").click()
    button = page.get_by_role("button", name="Sign out")
    expect(button).to_be_in_viewport(ratio=1)
    button.click()
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()


def test_retried_save_does_not_hide_a_newer_value(page, home):
    call(page, "command", "kv/put", key="raced", value="first")
    visit(page, "keys/raced")
    page.get_by_label("Value").fill("mine")

    def commit_with_unknown_outcome(route):
        assert route.fetch().ok
        printed("raftos kv put raced newer", home)
        route.fulfill(status=504, json={"error": {"code": "outcome_unknown", "message": "outcome unknown"}})

    page.route("**/kv/put", commit_with_unknown_outcome, times=1)
    save = page.get_by_role("button", name="Save")
    for status in (504, 200, 409):
        with page.expect_response("**/kv/put") as sent:
            save.click()
        assert sent.value.status == status
        expect(save).to_be_enabled()
        expect(page.get_by_text("newer", exact=True)).to_be_visible()
        expect(page.get_by_label("Value")).to_have_value("mine")
        assert page.get_by_text("Saved as").count() == 0
    page.get_by_role("button", name="Keep mine").click()
    save.click()
    expect(page.get_by_text("Saved as version 4")).to_be_visible()
    assert printed("raftos kv get raced", home) == "mine"


def test_failover_from_another_name_of_the_member(page, home):
    address = printed("raftos dashboard --print", home)
    nodes = json.loads(printed("raftos dev status -o json", home))["nodes"]
    [number] = [number for number, node in enumerate(nodes, 1) if address.startswith(node["endpoint"])]
    with page.expect_response(re.compile(r"localhost.*/login/code")):
        page.goto(address.replace("127.0.0.1", "localhost"))
    expect(page.get_by_text(f"live, via n{number}")).to_be_visible()
    visit(page, "keys")
    printed(f"raftos dev kill {number}", home)
    try:
        expect(page).to_have_url(re.compile(r"127\.0\.0\.1:\d+/#/keys"))
        expect(page.get_by_text("live, via")).to_be_visible()
    finally:
        printed(f"raftos dev restart {number}", home)


def test_internal_names_are_hidden_or_explained(page, home):
    printed("raftos ledger account create own && echo hi | raftos fs put - /versioned", home)
    for place, shown in {
        "nodes": "cores?",
        "more": "quota",
        "files/versioned": "Version 1: 3 bytes",
        "accounts": r"admin \(cluster\)",
    }.items():
        visit(page, place)
        expect(page.locator("main")).to_contain_text(re.compile(shown))
        assert not re.search(r"launcher_v|^(inodes|chunks)", page.locator("main").inner_text(), re.MULTILINE)


def test_overview_shows_warnings(page):
    warnings = [{"alarm": "NO_LINK", "node": "n2", "message": "n2 cannot reach n3; check port 4002"}]
    status = call(page, "query", "status", consistency=None) | {"warnings": warnings}
    page.route("**/v1/status", lambda route: route.fulfill(json=status))
    expect(page.get_by_label("Needs attention")).to_contain_text("NO_LINK n2 n2 cannot reach n3")
