"""Output, results and access management, in the browser and with `raftos logs`."""

import json
import re
import time

import pytest
from playwright.sync_api import expect

from tests.waiting import wait_until
from tests.web.conftest import printed
from tests.web.pages import answer, call, fact, number_of, page, set_visibility, submit, visit
from tools import console

__all__ = ["page"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]

JOB = """
echo attempt $RAFTOS_TASK_ATTEMPT; echo warning >&2; seq 3000
echo '{"loss": "<b>"}' > $RAFTOS_RESULT; echo weights > $RAFTOS_OUTPUT/model.bin
test $RAFTOS_TASK_ATTEMPT = 2
"""


def test_job_has_attempts_search_download_result_and_files(page, home):
    (home / "fit.sh").write_text(JOB)
    task = printed("raftos run fit.sh --retries 1 --detach", home)
    printed(f"raftos task wait {task}", home)
    for options, first in {"": "attempt 2", "--previous": "attempt 1", "--attempt 1": "attempt 1"}.items():
        assert printed(f"raftos logs fit.sh {options} 2>/dev/null", home).splitlines()[0] == first
    assert printed("raftos logs fit.sh --since 2099-01-01", home) == ""
    assert "3000" in printed("raftos logs job/fit.sh -f --since 1h --tail 2", home).split()

    visit(page, "tasks")
    page.get_by_label("Filter by kind").select_option("job")
    page.get_by_role("link", name="fit.sh").click()
    log = page.get_by_role("log")
    expect(page.get_by_text("Earlier lines are not shown")).to_be_visible()
    expect(page.locator(".result")).to_contain_text('"loss": "<b>"')
    page.get_by_label("Search the output").fill("ATTEMPT")
    expect(log).to_have_text("attempt 2")
    page.get_by_label("Attempt", exact=True).select_option("1")
    expect(log).to_have_text("attempt 1")
    page.get_by_label("Search the output").fill("")
    page.get_by_label("Stream").select_option("stderr")
    expect(log).to_have_text("warning")
    page.get_by_label("Stream").select_option("stdout")
    with page.expect_download() as saved:
        page.get_by_role("button", name="Download").click()
    assert saved.value.path().read_text().split("\n") == ["attempt 1", *map(str, range(1, 3001)), ""]
    page.get_by_role("link", name="model.bin").click()
    expect(fact(page, "Size")).to_have_text("8 bytes")


def test_logs_finds_a_numeric_name_and_reports_a_cancellation(home):
    task = printed("raftos task submit --name 20240101 --label pool=absent -- true", home)
    printed(f"raftos task cancel {task}", home)
    assert printed("raftos logs 20240101", home) == f"{task} was cancelled."
    assert console.run("raftos logs 20250101", home)[0] == 3


def test_instances_are_grouped_and_nodes_show_free_capacity(page, home):
    printed(
        "raftos service run web --replicas 2 --cpu 0.25 --node n2 --min-healthy 1s --wait -- sleep 200", home
    )
    visit(page, "tasks")
    expect(page.locator(".list tr", has_text="web")).to_contain_text("service, 2 instances")
    visit(page, "nodes")
    page.get_by_label("Name or label").fill("node=n2")
    cores = call(page, "query", "agents/get", name="n2")["capacity"]["cpu"] / 1000
    expect(page.locator("td[data-title='Free CPU']")).to_contain_text([f"{cores - 0.5:g} of {cores:g} core"])
    printed("raftos service rm web", home)


def test_policy_user_token_and_secret_are_managed_without_leaking(page, home):
    urls = []
    page.on("request", lambda request: urls.append(request.url))

    def send(place, button, **fields):
        visit(page, place)
        expect(page.get_by_role("heading", level=1)).to_have_text(place.title())
        for name, value in fields.items():
            page.locator(f"form [name={name}]").fill(value)
        page.get_by_role("button", name=button, exact=True).click()
        expect(page.locator(".fine")).to_be_visible()

    send("policies", "Save", name="team", write="kv:team/\r\n\r\nsecret:team/\n")
    send("users", "Save", name="ann", password="hunter2", policies="team")
    expect(page.get_by_role("row", name="ann")).to_contain_text("team")
    token = call(page, "command", "login", user="ann", password="hunter2")["token"]
    assert console.run(f"RAFTOS_TOKEN={token} raftos kv put other 1", home)[0] == 6
    send("secrets", "Store", name="team/db", value="swördfish")
    assert printed(f"RAFTOS_TOKEN={token} raftos secret get team/db", home) == "swördfish"
    expect(page.locator("form [name=value]")).to_have_attribute("type", "password")
    send("tokens", "Create", name="ci", days="1", policies="team")
    new = page.get_by_label("The new token")
    expect(new).to_have_attribute("type", "password")
    whoami = f"RAFTOS_TOKEN={new.input_value()} raftos whoami"
    assert printed(whoami, home).split()[:2] == ["ci", "viewer"]
    answer(page, page.get_by_role("button", name="Revoke ci").click, accept=True)
    expect(page.locator(".fine")).to_contain_text("Revoked")
    assert console.run(whoami, home)[0] == 6
    assert not [url for url in urls if re.search("hunter2|rdfish|raftos_", url)]


@pytest.mark.parametrize("user", ["same-tab", "other-tab"])
def test_next_user_sees_nothing_of_the_previous_login(page, home, user):
    printed(f"echo hunter2 | raftos user create {user} --role user --policy personal", home)
    printed(f"raftos chat create private-{user}", home)
    feed = page.locator(".feed")
    expect(feed).to_contain_text(f"private-{user}")
    if user == "same-tab":
        page.get_by_role("button", name="Sign out").click()
        page.get_by_label("Name").fill(user)
        page.get_by_label("Password").fill("hunter2")
        page.get_by_role("button", name="Sign in").click()
    else:
        other = page.context.new_page()
        other.goto(page.url)
        script = "async (user) => (await import('/page/live.js')).signIn({ user, password: 'hunter2' })"
        other.evaluate(script, user)
    expect(page.get_by_title(f"{user}, user")).to_be_visible(timeout=20_000)
    printed(f"raftos kv put {user}/mine 1", home)
    expect(feed).to_contain_text(f"{user}/mine", timeout=20_000)
    expect(feed).not_to_contain_text("private-")
    token = call(page, "command", "login", user=user, password="hunter2")["token"]
    as_user = f"RAFTOS_TOKEN={token} raftos token"
    made = json.loads(printed(f"{as_user} create --personal --role viewer --name laptop -o json", home))
    assert "laptop" in printed(f"{as_user} show {made['id']} --personal", home)


def test_hidden_and_parallel_tabs_keep_their_login(page, home):
    tabs = [page, page.context.new_page(), page.context.new_page()]
    for tab in tabs[1:]:
        tab.goto(page.url)
        expect(tab.get_by_text("live, via")).to_be_visible()
    set_visibility(page, hidden=True)
    page.wait_for_timeout(62_000)  # Longer than a login code lasts.
    origin = page.evaluate("location.origin")
    number = number_of(home, origin)
    printed(f"raftos dev kill {number}", home)
    try:
        for tab in tabs:
            tab.wait_for_url(lambda url: not url.startswith(origin), timeout=40_000)
        for number_of_tab, tab in enumerate(tabs):
            expect(tab.get_by_text("live, via")).to_be_visible()
            call(tab, "command", "kv/put", key=f"tab/{number_of_tab}", value="")
    finally:
        printed(f"raftos dev restart {number}", home)


def test_times_are_right_after_a_full_stop(page, home):
    printed("raftos dev stop", home)
    time.sleep(30)
    printed("raftos dev start --detach", home)
    page.goto("about:blank")
    page.goto(printed("raftos dashboard --print", home))
    page.get_by_role("heading", name="Nodes").wait_for()
    task = submit(page, "true", spec={"where": {"pool": "absent"}})
    visit(page, f"tasks/{task}")
    expect(fact(page, "Submitted")).to_contain_text(re.compile(r"^\d+ s ago"), timeout=15_000)

    def check(expected_ms, found_ms):
        assert found_ms == pytest.approx(time.time() * 1000 + expected_ms, abs=15_000)

    made = json.loads(
        printed("raftos token create --role viewer --policy unrestricted --ttl 2m -o json", home)
    )
    check(120_000, made["expires_ms"])
    check(120_000, json.loads(printed(f"raftos token show {made['id']} -o json", home))["expires_ms"])
    check(
        120_000,
        json.loads(printed(f"RAFTOS_TOKEN={made['token']} raftos whoami -o json", home))["expires_ms"],
    )
    check(0, json.loads(printed("raftos secret set late x -o json", home))["updated_ms"])
    printed("raftos kv put t 1 --ttl 1m", home)
    check(60_000, call(page, "query", "kv/get", key="t", consistency="linearizable")["expires_ms"])


def test_doctor_sees_a_backup_and_works_without_a_quorum(home):
    printed("raftos backup create backups", home)
    wait_until("it is audited", lambda: "the last backup" in console.run("raftos doctor", home)[1], 60)
    printed("raftos dev kill 1 && raftos dev kill 2", home)
    code, output = console.run("raftos doctor", home)
    assert code == 1
    assert all(text in output for text in ("NO_QUORUM", "node n1", "the last backup")), output
    assert printed("raftos token show", home) not in output
