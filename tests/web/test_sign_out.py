"""Sign out ends the logins that a browser has at every member, and no others."""

import json
import re

import pytest
from playwright.sync_api import expect

from tests.web.conftest import printed
from tests.web.pages import chromium, number_of, press, sign_in
from tests.web.test_incident import killed
from tests.web.test_proxy_failover import nginx
from tools import browser

__all__ = ["chromium"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]


def endpoints(home):
    return [node["endpoint"] for node in json.loads(printed("raftos dev status -o json", home))["nodes"]]


def wait_until_live(tab, members=r"\d"):
    """Return the number of the member that serves the tab."""
    expect(tab.locator("nav .link")).to_have_text(re.compile(f"live, via n{members}"), timeout=40_000)
    return tab.locator("nav .link").inner_text()[-1]


def open_with_code(context, address):
    """Open a signed-in tab, and wait until it has the code for a failover."""
    tab = context.new_page()
    with tab.expect_response("**/v1/login/code"):
        tab.goto(address)
    wait_until_live(tab)
    return tab


def sign_in_with_password(context, address):
    context.set_default_timeout(browser.TIMEOUT_MS)
    tab = context.new_page()
    tab.goto(address)
    tab.get_by_label("Name").fill("ann")
    tab.get_by_label("Password").fill("correct horse")
    with tab.expect_response("**/v1/login/code"):
        press(tab, "Sign in")
    return tab


def sign_out(tab):
    with tab.expect_response("**/v1/logout") as logout:
        press(tab, "Sign out")
    assert logout.value.ok


def check_signed_out(tab, addresses):
    for address in addresses:
        tab.goto(address)
        expect(tab.get_by_role("heading", name="Sign in")).to_be_visible()


def test_sign_out_ends_the_login_at_a_member_that_is_down(chromium, home):
    printed("echo correct horse | raftos user put ann --role admin", home)
    members = endpoints(home)
    with chromium.new_context() as context, chromium.new_context() as other_browser:
        other = sign_in_with_password(other_browser, members[2])
        tab = sign_in_with_password(context, members[0])
        with killed(home, 1):
            wait_until_live(tab, "[23]")
            sign_out(tab)
        tab.goto(members[0])
        expect(tab.get_by_role("alert")).to_contain_text("login has ended")
        check_signed_out(tab, members)
        other.reload()
        expect(other.get_by_title("ann, admin")).to_be_visible()


def test_sign_out_ends_an_earlier_sign_in_that_a_failover_met(chromium, home):
    members = endpoints(home)
    with chromium.new_context() as context:
        for name in ("n2", "n3"):
            open_with_code(context, printed(f"raftos dashboard --print --endpoint {name}", home)).close()
        tab = open_with_code(context, printed("raftos dashboard --print --endpoint n1", home))
        tab.route(f"{members[0]}/v1/**", lambda route: route.abort())
        wait_until_live(tab, "[23]")
        second = members[number_of(home, tab.url) - 1]
        tab.unroute_all()
        sign_out(tab)
        check_signed_out(tab, [members[0], second])


def test_sign_out_after_two_failovers_behind_the_tls_proxy(chromium, home):
    printed("raftos dev stop && raftos dev start --fresh --detach --tls", home)
    members = endpoints(home)
    with nginx(home) as (proxy, _), chromium.new_context(ignore_https_errors=True) as context:
        context.set_default_timeout(browser.TIMEOUT_MS)
        tab = context.new_page()
        tab.goto(proxy)
        sign_in(tab, printed("raftos token show", home))
        serving = wait_until_live(tab)

        # A tab that loses the proxy itself gets a second login, at a member's own address.
        direct = open_with_code(context, proxy)
        direct.route(f"{proxy}/v1/**", lambda route: route.abort())
        direct.wait_for_url(lambda url: not url.startswith(proxy))
        wait_until_live(direct)
        direct.close()

        for _ in range(2):
            with killed(home, serving):
                serving = wait_until_live(tab, f"[^{serving}]")
        assert tab.url.startswith(proxy)
        sign_out(tab)
        check_signed_out(tab, [proxy, *members])
    assert printed("raftos whoami", home).startswith("admin")
