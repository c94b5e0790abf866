"""The ledger, contracts and usage on real daemons."""

import csv
import itertools
import json
import random
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftos.client.ledger import Transfer, Wallet
from raftos.errors import Conflict, Denied, InvalidInput, OutcomeUnknown, RaftosError, Unavailable
from raftos.ledger.verify import verify
from tests.cluster.harness.agents import client_of_token, new_token
from tests.cluster.harness.daemons import running_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(180)
EXAMPLES = Path(__file__).parents[3] / "docs" / "examples"


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("ledger"), 1) as cluster:
        cluster.start()
        with cluster.client(timeout_s=30) as client:
            client.ledger.open("mint", floor=-(10**9))
        yield cluster


def test_command_line_from_accounts_to_verification(single, tmp_path):
    def cli(line, stdin=None, code=0):
        done = single.cli("ledger", *line.split(), stdin=stdin)
        assert done.exit_code == code, done.output
        return done.stdout

    wallet = f"--wallet {tmp_path}/lab.pem"
    cli(f"wallet create {tmp_path}/lab.pem")
    cli(f"wallet create {tmp_path}/lab.pem", code=4)
    cli(f"account create lab {wallet}")
    cli("account create shop")
    group = b'\xef\xbb\xbf{"debit": "mint", "credit": "lab", "amount": 200}\r\n\r\n'
    group += b'{"debit": "lab", "credit": "shop", "amount": 5}'
    cli("transfer --file - --id g", group, code=6)
    assert ["already" in cli(f"transfer --file - --id g {wallet}", group) for _ in range(2)] == [False, True]
    cli(f"hold lab shop 100 --id h {wallet}")
    cli(f"transfer lab shop 96 {wallet}", code=4)
    cli("settle lab h --amount 80")
    cli("release lab h", code=4)
    head = cli("head")
    cli(f"contract deploy bill {EXAMPLES}/shared_bill.star --arg total=90 --arg payee=shop")
    for call in (f"contribute --pay lab 30 {wallet}", "withdraw", "contribute --pay mint 90"):
        cli(f"contract call bill {call}")
    assert "-80" in cli("history lab")
    verified = json.loads(cli(f"verify - --head {head} -o json", cli("export").encode()))
    assert [verified["balances"][name] for name in ("lab", "shop", "bill")] == [115, 175, 0]
    assert verified["unchecked_payouts"] == 2


@pytest.mark.parametrize(
    ("line", "stdin", "cause"),
    [
        ("transfer --file -", b'{"debit": "mint", "credit": "x", "amount": 1, "amount": 50}', "twice"),
        (f"contract deploy x - --arg order={10**30}", b"def init(ctx): pass", "64 bits"),
        (f"contract call x f --arg order=[{10**30}]", None, "64 bits"),
        (f"contract call x f --pay mint {10**30}", None, "--pay"),
    ],
)
def test_bad_input_names_its_cause(single, line, stdin, cause):
    done = single.cli("ledger", *line.split(), stdin=stdin)
    assert done.exit_code == 2, done.output
    assert cause in done.output, done.output


def test_forged_and_replayed_signatures_are_refused(single):
    wallet = Wallet()
    with single.client() as client:
        anchor = client.ledger.open("vault", key=wallet.public_key, floor=-100).anchor
        signed = wallet.sign(Transfer("vault", "mint", 5, "one"), anchor)
        receipt, second = client.ledger.transfer_all([signed]), replace(signed, id="two")
        for bad in (
            second,
            replace(signed, amount=6),
            Wallet().sign(second, anchor),
            wallet.sign(second, "0" * 64),
        ):
            with pytest.raises(Denied):
                client.ledger.transfer_all([bad])
        assert client.ledger.transfer_all([signed]).repeated
        assert client.ledger.head().hash == receipt.hash


@pytest.mark.nightly
def test_ended_holds_are_reported_and_open_ones_listed(single):
    with single.client() as client:
        client.ledger.open("payer", floor=-100)
        client.ledger.hold("mint", "payer", 1, id="incoming")
        assert not any(client.ledger.hold("payer", "mint", 3, id=each).ended for each in "aab")
        client.ledger.settle("payer", "b")
        assert client.ledger.hold("payer", "mint", 3, id="b").ended
        brief = ("ledger", "hold", "payer", "mint", "5", "--id", "c", "--for", "1s")
        assert "has ended" not in single.cli(*brief).output
        wait_until("it expires", lambda: client.ledger.balance("payer").held == 3)
    again = single.cli(*brief)
    assert again.exit_code == 4
    assert "another id" in again.stderr
    assert single.cli("ledger", "history", "payer", "--held", "-o", "name").stdout == "a\n"


@pytest.mark.nightly
def test_file_accepts_a_float_only_if_it_is_whole(single):
    with single.client() as client:
        client.ledger.open("floats")
        for amount, code in {
            "1200.0": 0,
            "1e2": 0,
            "1.5": 2,
            "1.00000000000000001": 2,
            "1e999": 2,
            "NaN": 2,
        }.items():
            line = f'{{"debit": "mint", "credit": "floats", "amount": {amount}}}'
            assert single.cli("ledger", "transfer", "-f", "-", stdin=line.encode()).exit_code == code, amount
        assert client.ledger.balance("floats").balance == 1300


@pytest.mark.nightly
def test_escrow_with_wrong_names_strands_nothing(single):
    source, terms = (
        (EXAMPLES / "escrow.star").read_text(),
        {"price": 4, "seller": "nobody", "arbiter": "user:x"},
    )
    with single.client(timeout_s=30) as client:
        with pytest.raises(RaftosError, match="user:NAME"):
            client.ledger.deploy("plain", source, terms | {"arbiter": "x"})
        for name, days in (("running", 30), ("overdue", 0)):
            client.ledger.deploy(name, source, terms | {"days": days})
            client.ledger.call(name, "deposit", pay=("mint", 4))
        with pytest.raises(Conflict, match="deadline"):
            client.ledger.call("running", "withdraw")
        client.ledger.call("overdue", "withdraw")
        assert client.ledger.balance("overdue").balance == 0
    denied = single.cli("ledger", "transfer", "running", "mint", "4")
    assert denied.exit_code == 6
    assert "--context" not in denied.output


@pytest.mark.nightly
def test_unknown_outcome_names_the_id_to_repeat(raftos_cluster):
    patient, hasty = raftos_cluster.client(timeout_s=30).ledger, raftos_cluster.client(timeout_s=3).ledger
    patient.open("a", floor=-100)
    hasty.open("b")
    for member in raftos_cluster.members:
        raftos_cluster.pause(member)
    with pytest.raises(OutcomeUnknown) as raised:
        hasty.transfer("a", "b", 9)
    for member in raftos_cluster.members:
        raftos_cluster.resume(member)
    assert raised.value.id in str(raised.value)
    patient.transfer("a", "b", 9, id=raised.value.id)
    assert patient.balance("b").balance == 9


def test_escrow_pays_once_and_only_as_its_script_says(single):
    with single.client(timeout_s=30) as buyer, client_of_token(single, new_token(single, "seller")) as seller:
        seller.ledger.open("seller")
        terms = {"price": 40, "seller": "seller", "arbiter": "cluster"}
        seller.ledger.deploy("deal", (EXAMPLES / "escrow.star").read_text(), terms)
        with pytest.raises(Denied):
            seller.ledger.call("deal", "deposit", pay=("mint", 40))
        assert [buyer.ledger.call("deal", "deposit", pay=("mint", 40), id="d").repeated for _ in "12"] == [
            False,
            True,
        ]
        with pytest.raises(Conflict, match="only for the buyer or arbiter"):
            seller.ledger.call("deal", "release")
        with pytest.raises(Denied):
            seller.ledger.transfer("deal", "seller", 40)
        buyer.ledger.call("deal", "release")
        assert seller.ledger.balance("seller").balance == 40


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("[0 for a in range(2000000000) for b in range(2000000000) if a < 0]", "was stopped"),
        ("[str(n) * 1000000 for n in range(1000000)]", "was stopped"),
        ('{"state": {"a": "x" * 100000}}', "more than"),
        ('open("file")', "not found"),
        ('{"pay": {"mint": 1.5}}', "must return"),
    ],
)
def test_bad_contract_is_stopped(single, body, message):
    with single.client(timeout_s=30) as client, pytest.raises(InvalidInput, match=message):
        client.ledger.deploy("bad", f"def init(ctx):\n    return {body}\n")


def test_usage_as_csv_has_no_formulas(single):
    with client_of_token(single, new_token(single, "=1+1", "admin")) as client:
        client.tasks.wait(client.tasks.submit(["sleep", "0.1"]).id)
    [row] = csv.DictReader(single.cli("usage", "--since", "2d", "-o", "csv").stdout.splitlines())
    assert row["name"] == "'=1+1"
    assert row["attempts"] == "1"
    assert float(row["reserved_core_hours"]) > 0
    assert "n1" in single.cli("usage", "--by", "node").stdout


@pytest.mark.nightly
def test_retried_transfers_apply_once_across_leader_kills(cluster, tmp_path):
    names, stop, acknowledged = [f"a{n}" for n in range(5)], threading.Event(), []

    def work(seed):
        rng = random.Random(seed)
        with cluster.client(timeout_s=0.3) as impatient:
            for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
                transfer = Transfer(*rng.sample(names, 2), rng.randint(1, 9), f"{seed}/{number}")

                def send(transfer=transfer):
                    with suppress(Unavailable, OutcomeUnknown):
                        return impatient.ledger.transfer_all([transfer])

                wait_until("the transfer is acknowledged", send)
                acknowledged.append(transfer)

    with cluster.client(timeout_s=30) as client, ThreadPoolExecutor() as pool:
        for name in names:
            client.ledger.open(name, floor=-(10**9))
        workers = [pool.submit(work, seed) for seed in range(4)]
        try:
            for _ in range(5):
                goal = len(acknowledged) + 100
                wait_until("transfers go on", lambda goal=goal: len(acknowledged) > goal)
                cluster.kill(leader := cluster.leader())
                cluster.start(leader)
        finally:
            stop.set()
        for worker in workers:
            worker.result()
        expected = Counter()
        for each in acknowledged:
            expected.update({each.debit: -each.amount, each.credit: each.amount})
        assert {each.name: each.balance for each in client.ledger.accounts()} == dict(expected)
        client.ledger.export(tmp_path / "export")
    assert verify(tmp_path / "export").entries == len(acknowledged) + len(names)
