"""A member fails during an upload, while the browser reaches a TLS cluster through a proxy."""

import re
import socket
import subprocess
from contextlib import contextmanager

import pytest
from playwright.sync_api import expect

from tests.waiting import wait_until
from tests.web.conftest import printed
from tests.web.pages import chromium, sign_in
from tests.web.test_incident import check_each_file_is_stored_or_listed, killed, start_slow_upload
from tests.web.test_outage import dashboard
from tools import browser
from tools.markdown import ROOT

__all__ = ["chromium"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]

CERTIFICATE = (
    "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost "
    "-keyout raftos.example.key -out raftos.example.pem"
)


@pytest.fixture(scope="module")
def cluster(home):
    printed("raftos dev stop && raftos dev start --fresh --detach --tls", home)
    return home


def nginx_configuration(home, port, members):
    """The manual's configuration, with this cluster's addresses and paths."""
    manual = (ROOT / "docs/operations/install.md").read_text()
    text = re.search(r"```text\n(upstream raftos .*?)```", manual, re.DOTALL)[1]
    for number, address in enumerate(members, 1):
        text = text.replace(f"db{number}:4001", address)
    text = text.replace("listen 443", f"listen 127.0.0.1:{port}").replace("/etc/nginx", str(home))
    text = text.replace("proxy_ssl_name raftos.example", "proxy_ssl_name localhost")
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = "".join(f"{kind}_temp_path {home}/nginx-{kind};" for kind in kinds)
    main = "daemon off; master_process off; pid nginx.pid; events {}"
    return f"{main} http {{ access_log off; {paths} {text} }}"


@contextmanager
def nginx(home):
    """Yield the proxy's address, and its process."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    members = re.findall(r"https://([\d.]+:\d+)", printed("raftos dev status", home))
    printed(f"raftos token ca > raftos-ca.pem && {CERTIFICATE}", home)
    (home / "nginx.conf").write_text(nginx_configuration(home, port, members))
    with subprocess.Popen(["/usr/sbin/nginx", "-p", home, "-c", "nginx.conf", "-e", "stderr"]) as process:
        try:
            wait_until("nginx has started", (home / "nginx.pid").exists, 20)
            yield f"https://127.0.0.1:{port}", process
        finally:
            process.terminate()


@pytest.mark.parametrize("proxy", [dashboard, nginx])
def test_no_file_is_lost_silently(chromium, cluster, proxy):
    folder = proxy.__name__
    printed(f"raftos fs mkdir /{folder}", cluster)
    with proxy(cluster) as (link, _), chromium.new_context(ignore_https_errors=True) as context:
        context.set_default_timeout(browser.TIMEOUT_MS)
        tab = context.new_page()
        tab.on("dialog", lambda dialog: dialog.accept())
        tab.goto(link)
        if proxy is nginx:
            sign_in(tab, printed("raftos token show", cluster))
        expect(tab.locator("nav .link")).to_have_text(re.compile(r"live, via n\d"))
        serving = tab.locator("nav .link").inner_text()[-1]
        origin = tab.evaluate("location.origin")
        start_slow_upload(tab, folder)
        with killed(cluster, serving):
            expect(tab.locator("nav .link")).to_have_text(re.compile(f"live, via n[^{serving}]"))
            tab.reload()  # Before the last files are sent.
            check_each_file_is_stored_or_listed(tab, folder)
            assert tab.evaluate("location.origin") == origin
