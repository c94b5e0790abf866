"""What a member presents in a handshake, and which links a client follows."""

import asyncio
import ssl
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from raftos.api.bootstrap import BootstrapApp
from raftos.api.server import Server, listen
from raftos.client import secret_auth
from raftos.client.http.pool import Pool, Request
from raftos.client.http.trust import Trust, fetch_by_system_roots
from raftos.config import validate
from raftos.errors import Denied, StartupError, Unauthorized
from raftos.host.home import JOIN_TOKEN_ID
from raftos.member.rotation.tracker import link_between
from raftos.node.member_tls import MemberTls, signing_of
from raftos.rpc.cluster import SEED
from raftos.security import tls
from raftos.security.certificates import Authority
from raftos.security.keys import mint, pin_of, secret_id
from raftos.security.links import Link, follow
from raftos.state.domains.authority import RotationRecord
from raftos_cli import start
from tests.company_ca import NAME, CompanyCa
from tests.unit.api.harness import members_config

A = b"a" * 32
B = b"b" * 32
C = b"c" * 32
INTRUDER = b"x" * 32


def root(secret):
    return Authority(secret).pem


def link(old, new):
    return Link(root(old), root(new), link_between(old, new).certificate)


@pytest.mark.parametrize(("start", "end"), [(A, C), (B, C), (C, None), (INTRUDER, None)])
def test_links_lead_only_forward(start, end):
    assert follow([pin_of(root(start))], [link(A, B), link(B, C)]) == (root(end) if end else "")


def test_forged_links_are_not_followed():
    own = link(INTRUDER, INTRUDER)
    leaf = Authority(A).sign(Authority(INTRUDER)._key.public_key(), ["member"], datetime.now(UTC))
    other_label = root(INTRUDER).replace("CERTIFICATE", "X509 CERTIFICATE")
    for forged in (
        replace(own, old_root=root(A)),
        replace(own, old_root=other_label + root(A)),
        replace(link(A, B), new_root=root(INTRUDER)),
        replace(link(A, INTRUDER), certificate=leaf.public_bytes(Encoding.PEM).decode()),
        replace(link(A, B), certificate="text"),
    ):
        assert not follow([pin_of(root(A))], [forged])


def test_appended_root_is_not_trusted():
    padded = replace(link(A, B), new_root=root(B) + root(INTRUDER))
    assert follow([pin_of(root(A))], [padded]) == root(B)


@pytest.mark.parametrize(
    ("secrets", "is_used", "old", "signer"),
    [
        ([B, C], False, A, B),
        ([C, B], False, B, C),
        ([B, C], True, B, C),
        ([C], True, B, C),
        ([B], True, A, B),
    ],
)
def test_new_ca_never_signs_the_old_one(secrets, is_used, old, signer):
    record = RotationRecord(
        current=secret_id(B),
        incoming=secret_id(C),
        is_incoming_used=is_used,
        pending=(link_between(B, C), link_between(C, B)),
        links=(link_between(A, B),),
    )
    signing = signing_of(secrets, record)
    assert signing.secret == signer
    assert signing.link == link(old, signer).certificate


def test_member_without_the_record_sends_no_link():
    assert not signing_of([B, C], RotationRecord()).link


@pytest.fixture
def company(tmp_path):
    return CompanyCa(tmp_path)


@pytest.fixture
def config(tmp_path, company):
    return replace(members_config(tmp_path, ["n1"], "n1"), tls=True, **company.settings)


@asynccontextmanager
async def serving(contexts):
    listener = listen("127.0.0.1:0")
    server = Server(BootstrapApp(None, lambda: "starting", [A], root(A)), listener, contexts)
    server.start()
    try:
        yield listener.getsockname()[1]
    finally:
        await server.close()


async def presented(contexts, client_context, name=NAME):
    async with serving(contexts) as port:
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", port, ssl=client_context, server_hostname=name
        )
        certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.write(b"GET /livez HTTP/1.1\r\nHost: member\r\n\r\n")
        assert b"200" in await reader.readline()
        writer.transport.abort()
    return certificate


async def test_owners_certificate_is_served_only_for_its_names(config, company):
    issued = company.issue("*.example.test")
    member = MemberTls(config, [A])
    public = ssl.create_default_context(cafile=company.root_file)
    assert await presented(member.api_context, public, NAME.upper()) == issued
    assert await presented(member.etcd_context, public) == issued
    assert await presented(member.api_context, tls.trusting(root(A))) != issued
    with pytest.raises(ssl.SSLCertVerificationError):
        await presented(member.api_context, public, "other.example.test")


def truncated_chain(company):
    company.issue()
    company.certificate_file.write_text(company.certificate_file.read_text() + root(B)[:200])


def another_key(company):
    key = company.key_file.read_bytes()
    company.issue()
    company.key_file.write_bytes(key)


@pytest.mark.parametrize(
    "spoil",
    [
        another_key,
        truncated_chain,
        lambda company: company.key_file.unlink(),
        lambda company: company.key_file.write_text("text"),
        lambda company: company.certificate_file.write_text(""),
        lambda company: company.issue("other.example.test"),
        lambda company: company.issue(days_left=-1),
    ],
)
async def test_last_good_pair_stays_until_a_renewal(config, company, spoil):
    good = company.issue()
    member = MemberTls(config, [A])
    public = ssl.create_default_context(cafile=company.root_file)
    spoil(company)
    await member.renew()
    assert "last good one" in member.warnings()[0].message
    assert await presented(member.api_context, public) == good
    renewed = company.issue()
    await member.renew()
    assert not member.warnings()
    assert await presented(member.api_context, public) == renewed


def test_files_from_windows_are_read_and_their_expiry_is_announced(config, company):
    company.issue(days_left=13)
    for file in (company.certificate_file, company.key_file):
        file.write_bytes(b"\xef\xbb\xbf" + file.read_bytes().replace(b"\n", b" \r\n\r\n"))
    [warning] = MemberTls(config, [A]).warnings()
    assert "expires on" in warning.message


@pytest.mark.parametrize("names", [(), ("N1",), ("localhost",), ("10.0.0.1",), ("*.example.test",)])
def test_unusable_names_are_refused(config, names):
    with pytest.raises(StartupError, match="certificate_names"):
        MemberTls(validate(replace(config, certificate_names=names)), [A])


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("name", "days_left", "is_trusted"), [("localhost", 9, True), (NAME, 9, False), ("localhost", -1, False)]
)
async def test_system_roots_count_only_with_name_and_dates(company, monkeypatch, name, days_left, is_trusted):
    monkeypatch.setenv("SSL_CERT_FILE", str(company.root_file))
    company.issue(name, days_left)
    context = tls.serving()
    context.load_cert_chain(company.certificate_file, company.key_file)
    async with serving(context) as port:
        assert await fetch_by_system_roots("localhost", port) == (root(A) if is_trusted else "")


async def test_starting_member_is_unavailable_to_an_old_token_and_not_foreign(config):
    async with serving(MemberTls(config, [A]).api_context) as port:
        with pytest.raises(ConnectionError):
            await Trust(pin=pin_of(root(INTRUDER))).context("127.0.0.1", port)


async def test_token_file_does_not_lead_back_to_a_retired_ca(config):
    old_pin = pin_of(root(A))
    trust = Trust(root(B), old_pin, read_saved=lambda: ("", old_pin))
    async with serving(MemberTls(config, [A]).api_context) as port:
        with pytest.raises(ConnectionError):
            await trust.recover("127.0.0.1", port, await trust.context("127.0.0.1", port))
    assert trust.authority == root(B)


@pytest.mark.real_time
async def test_starting_agent_sends_its_credential_to_no_retired_ca(config, tmp_path, monkeypatch):
    old_pin = pin_of(root(A))
    monkeypatch.setenv("RAFTOS_TOKEN", str(mint(old_pin)))
    monkeypatch.setattr(start, "CREDENTIAL_CHECK_S", 0.2)
    (tmp_path / JOIN_TOKEN_ID).write_text("earlier")
    known = SimpleNamespace(token=str(mint(old_pin)), authority=root(B))
    credentials = set()
    answer = BootstrapApp.answer

    async def record(app, request):
        credentials.add(request.headers.get(b"authorization"))
        return await answer(app, request)

    monkeypatch.setattr(BootstrapApp, "answer", record)
    async with serving(MemberTls(config, [A]).api_context) as port:
        run = SimpleNamespace(endpoints=[f"https://127.0.0.1:{port}"], context=None)
        await asyncio.to_thread(start._is_for_another_cluster, run, SimpleNamespace(folder=tmp_path), known)
    assert not any(credentials)


@pytest.fixture
def both_secrets(tmp_path, monkeypatch):
    """A host whose file is that of round 2: B is new, and A is old."""
    (tmp_path / "both").write_text(f"{B.hex()}\n{A.hex()}\n")
    monkeypatch.setenv(secret_auth.SECRET_FILE, str(tmp_path / "both"))


@pytest.mark.usefixtures("both_secrets")
async def test_token_of_the_new_secret_goes_to_no_server_with_only_the_old_one(config):
    _, authority = secret_auth.credential(tls=True)
    with pytest.raises(ssl.SSLCertVerificationError):
        await presented(MemberTls(config, [A]).api_context, tls.trusting(authority))


@pytest.mark.usefixtures("both_secrets")
@pytest.mark.parametrize("is_starting", [True, False])
async def test_member_in_round_1_proves_that_it_has_the_new_secret(config, is_starting):
    member_tls = MemberTls(config, [A, B])
    if not is_starting:
        member_tls.follow([A, B], RotationRecord(current=secret_id(A), incoming=secret_id(B)))
    _, authority = secret_auth.credential(tls=True)
    assert await presented(member_tls.api_context, tls.trusting(authority))


async def test_client_of_the_old_ca_meets_the_new_one_in_round_2(config):
    member_tls = MemberTls(config, [B, A])
    member_tls.follow([B, A], RotationRecord(current=secret_id(A), incoming=secret_id(B)))
    to_old_client = await presented(member_tls.api_context, tls.trusting(root(A)))
    assert to_old_client == await presented(member_tls.api_context, tls.trusting(root(B)))


async def test_rejected_token_of_a_former_ca_raises_both_released_classes(config):
    async with serving(MemberTls(config, [A]).api_context) as port:
        for secret, is_denied in ((A, False), (INTRUDER, True)):
            pool = Pool([f"https://127.0.0.1:{port}"], str(mint(pin_of(root(secret)))), Trust(root(A)))
            with pytest.raises(Unauthorized) as raised:
                await pool.send(pool.pick(), Request("GET", SEED.route), 5)
            await pool.close()
            assert isinstance(raised.value, Denied) == is_denied


def test_member_list_of_etcd_can_have_the_owners_name(config):
    listed = replace(config, etcd_listen="0.0.0.0:2379", advertised_etcd_endpoint=f"https://{NAME}.:2379")
    assert not MemberTls(listed, [A]).warnings()


def test_certificates_of_one_issuer_have_distinct_serial_numbers():
    issued = [root(A), link(A, B).certificate, link(A, C).certificate]
    assert len({x509.load_pem_x509_certificate(each.encode()).serial_number for each in issued}) == 3


def test_link_that_0_9_0_stored_leads_between_todays_roots():
    stored = Path(__file__).with_name("link_from_0_9_0.json").read_bytes()
    assert follow([pin_of(root(A))], [msgspec.json.decode(stored, type=Link)]) == root(B)
