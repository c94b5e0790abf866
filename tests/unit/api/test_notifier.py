"""Members post to a loopback receiver: once across a failover, and within bounds if it fails."""

import asyncio
import socket
import ssl

import pytest
from msgspec.structs import force_setattr, replace
from structlog.testing import capture_logs

from raftos.member.health.notify import changes, notifier
from raftos.member.health.notify import receiver as receiver_module
from raftos.member.health.notify.notifier import AlarmNotifier
from raftos.member.health.notify.receiver import Receiver
from tests.company_ca import CompanyCa
from tests.receiver import HANG, SECRET, receiving
from tests.unit.api.harness import Api

pytestmark = pytest.mark.real_time


@pytest.fixture
def receiver(monkeypatch):
    monkeypatch.setattr(changes, "HOLD_S", 0)
    monkeypatch.setattr(changes, "NO_QUORUM_HOLD_S", 0)
    monkeypatch.setattr(changes, "STAGGER_S", 0)
    monkeypatch.setattr(notifier, "CHECK_S", 0)
    monkeypatch.setattr(notifier, "SHARE_S", 0)
    with receiving() as receiver:
        yield receiver


def notifiers(api, url):
    found = {}
    for name, member in api.members.items():
        config = replace(member.config, alarm_webhook=url)
        found[name] = AlarmNotifier(config, member.consensus, member.monitor, member.roster.name_of)
        member.peer_handlers.update(found[name].peer_handlers)
    return found


async def run_rounds(*senders):
    for _ in range(3):
        for sender in senders:
            sender._observe()
            await sender._post_next()


async def test_only_one_member_sends_and_the_others_learn_of_it(tmp_path, receiver):
    async with Api(tmp_path, names=["n1", "n2", "n3"]) as api:
        senders = notifiers(api, receiver.webhook)
        api.cluster.cut("id-n3")
        await api.member.monitor.receive()
        await run_rounds(senders["n1"], senders["n2"])
        assert [(each["alarm"], each["member"]) for each in receiver.messages] == [("NO_SPARE", "n1")]
        assert list(senders["n2"]._tracker.sent) == [("NO_SPARE", None)]


async def test_connected_members_without_a_quorum_send_one_message(tmp_path, receiver):
    async with Api(tmp_path, names=["n1", "n2", "n3", "n4", "n5"]) as api:
        senders = notifiers(api, receiver.webhook)
        for name in ("n3", "n4", "n5"):
            api.cluster.cut(f"id-{name}")
        api.cluster.elect(None)
        await run_rounds(senders["n1"], senders["n2"])
        assert receiver.statuses("NO_QUORUM") == ["began"]
        for name in ("n3", "n4"):
            api.cluster.heal(f"id-{name}")
        await api.members["n3"].monitor.receive()
        await run_rounds(senders["n3"], senders["n1"], senders["n2"])
        assert receiver.statuses("NO_QUORUM") == ["began", "ended"]


async def test_failed_message_is_retried_and_finally_dropped(tmp_path, receiver, monkeypatch):
    async with Api(tmp_path, names=["n1", "n2", "n3"]) as api:
        sender = notifiers(api, receiver.webhook)["n1"]
        api.cluster.cut("id-n3")
        await api.member.monitor.receive()
        receiver.status = 500
        await run_rounds(sender)
        assert len(receiver.requests) == 3
        monkeypatch.setattr(notifier, "RETRY_FOR_MS", 0)
        await run_rounds(sender)
        assert len(receiver.requests) == 4
        assert [each.alarm for each in sender.warnings()] == ["RECEIVER_FAILING"]


async def test_member_without_the_setting_is_named(tmp_path, receiver):
    async with Api(tmp_path, names=["n1", "n2"]) as api:
        force_setattr(api.member.config, "alarm_webhook", receiver.webhook)
        status = (await api.get("/v1/status")).json
        assert [(each["alarm"], each["node"]) for each in status["warnings"]] == [("RECEIVER_UNSET", "n2")]
        assert SECRET not in str(status)


@pytest.mark.parametrize(("status", "cause"), [(HANG, "did not respond"), (307, "redirect"), (404, "404")])
async def test_failure_is_described_without_the_url(receiver, monkeypatch, status, cause):
    if status == HANG:
        monkeypatch.setattr(receiver_module, "TIMEOUT_S", 0.1)
    receiver.status = status
    with capture_logs() as logs:
        failure = await Receiver("alarm_webhook", receiver.webhook).send(b"{}")
    assert cause in failure
    assert len(receiver.requests) <= 1
    assert SECRET not in f"{failure} {logs}"


async def test_connection_errors_do_not_name_the_host(receiver):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        refused = await Receiver("heartbeat_url", f"http://127.0.0.1:{unused.getsockname()[1]}").send()
    assert refused == "the connection to the receiver failed: Connection refused"

    async def respond_in_another_protocol(reader, writer):
        await reader.read(1_000)
        writer.write(b"220 mail\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(respond_in_another_protocol, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        assert await Receiver("heartbeat_url", f"http://{address}").send() == "the response is not HTTP"
        assert "TLS" in await Receiver("heartbeat_url", f"https://{address}").send()


async def test_https_receiver_must_have_a_trusted_certificate_for_its_name(tmp_path, monkeypatch):
    authority = CompanyCa(tmp_path)
    authority.issue("localhost")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(authority.certificate_file, authority.key_file)
    with receiving(context) as receiver:
        by_name = receiver.webhook.replace("127.0.0.1", "localhost")
        assert "certificate" in await Receiver("alarm_webhook", by_name).send(b"{}")
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.root_file))
        assert "certificate" in await Receiver("alarm_webhook", receiver.webhook).send(b"{}")
        assert await Receiver("alarm_webhook", by_name).send(b"{}") is None
        assert receiver.messages == [{}]


async def test_login_in_the_url_is_sent_as_a_header(receiver):
    url = receiver.webhook.replace("//", "//ann:p%40ss@")
    assert await Receiver("alarm_webhook", url).send(b"{}") is None
    [(_, path, headers)] = receiver.requests
    assert path == f"/hook/{SECRET}?a=b"
    assert headers["Authorization"] == "Basic YW5uOnBAc3M="
    assert "ann" not in headers["Host"]
