"""Signing in to the dashboard while two of three members are dead, with and without TLS."""

import re
import socket
import socketserver
import subprocess
import threading
from contextlib import ExitStack, contextmanager, suppress
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect

from raftos.security import keys
from tests.waiting import wait_until
from tests.web.conftest import printed
from tests.web.pages import check_layouts, visit
from tools import browser, console

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]

STORAGE = "JSON.stringify([{...localStorage}, {...sessionStorage}, location.href])"


@pytest.fixture(scope="module", params=["", "--tls"], ids=["plain", "tls"])
def cluster(request, home):
    printed(f"raftos dev stop && raftos dev start --fresh --detach {request.param}", home)
    printed("raftos kv put team/greeting hello && raftos kv put private hidden", home)
    printed("echo contents | raftos fs put - /team/notes.txt", home)
    printed("raftos policy set team --write kv:team/ --write files:/team", home)
    return home


@contextmanager
def outage(home):
    printed("raftos dev kill 2 && raftos dev kill 3", home)
    try:
        yield
    finally:
        printed("raftos dev restart 2 && raftos dev restart 3 && raftos kv put recovered 1", home)


@contextmanager
def dashboard(home):
    """Yield the link that `raftos dashboard` prints, and its process."""
    with subprocess.Popen(
        ["raftos", "dashboard", "--print"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=console.environment(home),
    ) as process:
        try:
            yield process.stdout.readline().strip(), process
        finally:
            process.terminate()


@contextmanager
def tunnel(port):
    """Forward another local port to `port`, as `ssh -L` does, and yield it."""

    def copy(source, target):
        with suppress(OSError):
            while piece := source.recv(65536):
                target.sendall(piece)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def forward(near, *_):
        with socket.create_connection(("127.0.0.1", port)) as far:
            threading.Thread(target=copy, args=(far, near), daemon=True).start()
            copy(near, far)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), forward) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def is_tls(home):
    return "https://" in printed("raftos dev status", home)


def create_token(home, options):
    if re.search("--role (viewer|user)", options) and "--policy" not in options:
        options += " --policy unrestricted"
    return printed(f"raftos token create {options}", home).splitlines()[0]


def enter_token(page, token):
    page.get_by_label("A token").fill(token)
    page.get_by_role("button", name="Sign in").click()


def open_stale_view(page, link, token):
    page.goto(link.partition("#")[0])
    expect(page.get_by_role("status")).to_contain_text("No quorum")
    page.get_by_role("button", name="With a token").click()
    enter_token(page, token)
    expect(page.get_by_role("heading", name="Read-only: no quorum")).to_be_visible()


def test_command_link_and_password_name_the_outage(cluster, tmp_path):
    with outage(cluster), dashboard(cluster) as (link, process), browser.page() as page:
        warning = process.stderr.readline()
        assert "no quorum" in warning
        assert "raftos token show" in warning
        if not is_tls(cluster):
            assert process.wait(timeout=20) == 0

        page.goto(link)
        expect(page.get_by_role("alert")).to_contain_text("no quorum, so the link")
        expect(page.get_by_role("status")).to_contain_text("raftos token show")
        page.get_by_label("Name").fill("ann")
        page.get_by_label("Password").fill("secret")
        page.get_by_role("button", name="Sign in").click()
        expect(page.get_by_role("alert")).to_contain_text("no quorum, so it cannot check a password")
        check_layouts(page, tmp_path / "sign-in")

        page.get_by_role("button", name="With a token").click()
        enter_token(page, printed("raftos token show", cluster)[:-8] + "a" * 8)
        expect(page.get_by_role("alert")).to_contain_text("token")
        expect(page.get_by_role("navigation")).to_have_count(0)


def test_token_opens_the_stale_view_and_becomes_a_login(cluster, tmp_path):
    token = create_token(cluster, "--role user --policy team")
    with ExitStack() as stack, browser.page() as page:
        with outage(cluster):
            link, _ = stack.enter_context(dashboard(cluster))
            open_stale_view(page, link, token)
            problems = page.get_by_label("Needs attention").locator(".alarm")
            expect(problems).to_contain_text(["Member n2", "Member n3"])
            expect(problems.first).to_contain_text("Next: repair it first")
            check_layouts(page, tmp_path / "overview")

            visit(page, "files/team/notes.txt")
            expect(page.get_by_label("Preview")).to_contain_text("contents")
            visit(page, "keys/private")
            expect(page.locator(".pane .problem")).to_contain_text("may not read")
            expect(page.get_by_label("Value")).to_have_count(0)
            visit(page, "keys/team/greeting")
            expect(page.get_by_label("Value")).to_have_value("hello")
            page.get_by_label("Value").fill("typed in the outage")
            page.get_by_role("button", name="Save").click()
            expect(page.locator("form .problem")).to_contain_text("no leader accepted the write")
            check_layouts(page, tmp_path / "write")
            assert token not in page.evaluate(STORAGE)
            assert not page.context.cookies()

        wait_until("the page has a login", lambda: "raftos-token" in page.evaluate(STORAGE), 30)
        assert token not in page.evaluate(STORAGE)
        page.get_by_role("button", name="Save").click()
        expect(page.locator("form .fine")).to_contain_text("Saved")
        page.reload()
        expect(page.get_by_label("Value")).to_have_value("typed in the outage")
        visit(page, "keys/private")
        expect(page.locator(".pane .problem")).to_contain_text("may not read")

        printed(f"raftos token revoke {keys.read(token).id}", cluster)
        expect(page.get_by_role("heading", name="Sign in")).to_be_visible()


def test_files_download_in_the_stale_view_and_changes_name_the_outage(cluster):
    files = [{"name": f"new{number}", "mimeType": "text/plain", "buffer": b"x"} for number in range(20)]
    methods = []
    with outage(cluster), dashboard(cluster) as (link, _), browser.page() as page:
        open_stale_view(page, link, printed("raftos token show", cluster))
        visit(page, "files/team/notes.txt")
        for button in (0, 1):  # The file's own, and that of its version.
            with page.expect_download() as download:
                page.get_by_role("button", name="Download").nth(button).click()
            assert download.value.path().read_text() == "contents\n"

        visit(page, "files/team")
        page.get_by_role("button", name="Delete the folder").click()
        expect(page.locator(".problem")).to_contain_text("no leader")

        page.on("request", lambda request: methods.append(request.method))
        page.locator("input[type=file]").set_input_files(files)
        expect(page.locator(".upload")).to_contain_text("20 failed", timeout=30_000)
        expect(page.get_by_label("Failed uploads")).to_contain_text("/team/new19: this member has no quorum")
        assert methods.count("HEAD") == 2


def test_leaving_the_stale_view_forgets_the_token_without_revoking_it(cluster):
    token = create_token(cluster, "--role viewer")
    requests = []
    with outage(cluster), dashboard(cluster) as (link, _), browser.page() as page:
        page.on("request", lambda request: requests.append(urlsplit(request.url).path))
        open_stale_view(page, link, token)
        page.get_by_role("button", name="Sign out").click()
        expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
        open_stale_view(page, link, token)
        page.reload()
        expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
    assert "/v1/logout" not in requests


def test_stale_view_ends_when_its_token_expires(cluster):
    token = create_token(cluster, "--role viewer --ttl 25s")
    with outage(cluster), dashboard(cluster) as (link, _), browser.page() as page:
        open_stale_view(page, link, token)
        expect(page.get_by_role("heading", name="Sign in")).to_be_visible(timeout=60_000)


def test_link_works_once_through_a_tunnel_from_another_port(cluster):
    with dashboard(cluster) as (link, _):
        port = urlsplit(link).port
        with tunnel(port) as local_port:
            tunnelled = link.replace(f"127.0.0.1:{port}", f"localhost:{local_port}")
            with browser.page() as page:
                page.goto(tunnelled)
                expect(page.get_by_role("heading", name="Nodes")).to_be_visible()
            with browser.page() as page:
                page.goto(tunnelled)
                expect(page.get_by_role("alert")).to_contain_text("already used")
