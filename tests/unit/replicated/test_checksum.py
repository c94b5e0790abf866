"""Which edits change the checksum of a class."""

import sys
import zipfile
from pathlib import Path

import pytest

import raftos
from raftos.client.replicated.schema import schema_of
from tests.unit.replicated.shop import ACCEPTED, BOTH_VERSIONS, ONLY_VERSION_2, REJECTED, SOURCE, edited, load

WAYS_TO_REACH = """
import functools
from typing import ClassVar, NamedTuple
import raftos

def plain(method):
    def wrapper(*args):
        return method(*args) + 900
    return wrapper

def outside(self):
    return 101

class Limits:
    LIMIT = 102
    UNUSED = 901

class Mixin:
    def mixed(self): return 103

class Base(raftos.Replicated):
    def inherited(self): return 104
    def named(self): return 105
    def hidden(self): return 902

class Shop(Limits, Mixin, Base):
    class Receipt(NamedTuple):
        total: int

    total: int = 903
    RATE = 106
    DOUBLE = 2 * RATE
    DEFAULT = 107
    BY_TYPE = 108
    BY_CLASS = 109
    BY_CLS = 110
    assigned = outside
    short = lambda self: self.from_lambda()

    def _on_sale(self): return 111
    HANDLERS: ClassVar[dict] = {"sale": _on_sale}

    @raftos.command
    def run(self) -> None:
        self.total = self.LIMIT + self.DOUBLE + type(self).BY_TYPE + self.__class__.BY_CLASS + self.computed
        self.mixed(), self.inherited(), Base.named(self), self.hidden(), self.assigned(), self.short()
        self.HANDLERS["sale"](self), self.__private(), self.cached(), self.wrapped(), self.asked()
        [self.of_class() for _ in range(len(self))], getattr(self, "by_text")()
        return self.Receipt(self.total)

    def inherited(self, amount=DEFAULT): return super().inherited() + self.inherited()
    def hidden(self): return 112
    def from_lambda(self): return 113
    def __private(self): return 114
    def __len__(self): return 115
    def by_text(self): return 116
    @property
    def computed(self): return 117
    @staticmethod
    @functools.cache
    def cached(): return 118
    @plain
    def wrapped(self): return 119
    @raftos.query
    def asked(self): return 120
    @classmethod
    def of_class(cls): return cls.BY_CLS
    def unused(self): return 904
"""

INDIRECT_WAYS = """
import functools
import http
from typing import ClassVar
import raftos

class Shop(raftos.Replicated):
    RATES: ClassVar[dict] = {"eu": {}}
    RATES.update(us=101)
    RATES["eu"]["de"] = 102
    BY_ALIAS = 103
    # earlier query
    LIMIT = max(price for price in (1, http.HTTPStatus.OK))

    @functools.singledispatchmethod
    def handle(self, event): return 104
    @handle.register
    def _(self, event: int): return 105
    @handle.register(str)
    def _(self, event): return 106
    def __iter__(self): yield 107

    @raftos.command
    def run(self, count: int = min(1, 2)) -> None:
        from uuid import SafeUUID
        cls = type(self)
        return self.RATES, cls.BY_ALIAS, self.LIMIT, self.handle(count), sorted(self), SafeUUID.safe
    # later query
"""

ALL_SYNTAX = r"""
import raftos

class Shop(raftos.Replicated):
    @raftos.command
    def run(self, a: int, /, b: str = "\u20ac", *, c: float = 1e100) -> None:
        global counter
        import os.path as path
        from . import sibling
        text: str = f"{a!r:>{c}} {b=} {{}}" "\N{SNOWMAN}" f"{a:}{c:.2f}{a:{b}{c}}\n" f""
        del a, b
        x = {**c, 1: b"\xff"}, {1j, ...}, [*a], a[1:, ::2], -1 ** 2 @ ~a, (y := 0) if not a < b <= c else None
        x += [i for i in a if i], {i: j for i, j in a}, (i for i in a), lambda *p, q=True, **r: p or q and r
        with a as b, c:
            assert a, u"no"
        while a:
            try:
                continue
            except (A, B) as error:
                raise C from error
            else:
                break
        try:
            f(*a, k=1, **b)
        except* A:
            pass
        match a:
            case None | False | 0 | [1, *_] | {"k": _} if b: return
        class Inner(A, metaclass=B):
            async def method(self):
                nonlocal x
                async with a:
                    yield [await i async for i in b]
"""


@pytest.fixture
def checksum(tmp_path):
    return lambda source, version=1: schema_of(load(tmp_path, source)).versions()[version].checksum.value


def test_stored_checksums_never_change(checksum):
    assert checksum(SOURCE) == "1:7d3b64c344b7e767"
    assert checksum(WAYS_TO_REACH) == "1:4421ef1b308996bd"
    assert checksum(ALL_SYNTAX) == "1:6504b03e08fe6ae7"
    assert schema_of(raftos.WorkQueue).checksum.value == "1:4f53cda18c2baa0c"


@pytest.mark.parametrize("edit", REJECTED)
def test_changed_behaviour_changes_it(checksum, edit):
    assert checksum(REJECTED[edit]) != checksum(SOURCE)


@pytest.mark.parametrize("edit", ACCEPTED)
def test_allowed_edit_keeps_it(checksum, edit):
    assert checksum(ACCEPTED[edit]) == checksum(SOURCE)


def test_covers_exactly_what_commands_reach(checksum):
    original = checksum(WAYS_TO_REACH)
    numbers = [*range(101, 121), *range(900, 905)]
    covered = [each for each in numbers if checksum(edited(str(each), "7", WAYS_TO_REACH)) != original]
    assert covered == list(range(101, 121))


@pytest.mark.parametrize("number", range(101, 108))
def test_covers_what_commands_reach_indirectly(checksum, number):
    assert checksum(edited(str(number), "7", INDIRECT_WAYS)) != checksum(INDIRECT_WAYS)


@pytest.mark.parametrize(
    ("place", "name"), [("earlier", "price"), ("later", "max"), ("later", "min"), ("later", "http")]
)
def test_new_query_can_have_a_name_that_the_class_body_uses(checksum, place, name):
    query = f"@raftos.query\n    def {name}(self): return 0"
    assert checksum(edited(f"# {place} query", query, INDIRECT_WAYS)) == checksum(INDIRECT_WAYS)


def test_module_can_import_what_a_command_imports(checksum):
    assert checksum("from uuid import SafeUUID" + INDIRECT_WAYS) == checksum(INDIRECT_WAYS)


def test_class_that_was_pickled_by_value_is_not_checked(tmp_path, caplog):
    # Cloudpickle rebuilds a class of `__main__` in this way.
    rebuilt = type("Rebuilt", (load(tmp_path, INDIRECT_WAYS),), {})
    rebuilt.LIMIT = 5
    assert schema_of(rebuilt).checksum is None
    assert "changes to the code of Rebuilt are not detected" in caplog.text


@pytest.mark.parametrize("name", ["Shop", "Base", "Mixin", "Limits", "Receipt"])
def test_classes_can_be_renamed(checksum, name):
    renamed = edited(name, "Old", WAYS_TO_REACH) + f"{name} = globals().get('Old')"
    assert checksum(renamed) == checksum(WAYS_TO_REACH)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("del a, b", "del (a, b,)"),
        ("with a as b, c:", "with (a as b, c,):"),
        ("text: str =", "text ="),
        ('u"no"', "f'n' 'o'"),
        (" -> None", ""),
        ("pass", "..."),
        ("\n", "\r\n\r\n"),
        ("\nimport raftos", "\ufeffimport raftos"),
        ("    @raftos.command", "    from raftos import command\n    @command"),
    ],
)
def test_formatting_keeps_it(checksum, old, new):
    assert checksum(edited(old, new, ALL_SYNTAX)) == checksum(ALL_SYNTAX)


def test_predecessor_can_be_deleted(checksum):
    inheriting = (
        SOURCE.replace("Shop", "Old") + "class Shop(Old, version=2, previous=Old):\n    earlier: int = 0"
    )
    assert checksum(BOTH_VERSIONS, 2) == checksum(ONLY_VERSION_2, 2)
    assert checksum(inheriting, 2) == checksum(ONLY_VERSION_2, 2)


def test_predecessor_that_uses_its_successors_dataclass_has_changed(checksum):
    assert checksum(edited("append(PaymentV1", "append(Payment", BOTH_VERSIONS)) != checksum(SOURCE)


def test_earlier_class_of_the_same_name_is_ignored(checksum):
    assert checksum(edited("FEE = 0", "FEE = 1", REJECTED["typo"]) + SOURCE) == checksum(SOURCE)


def test_constant_from_the_environment_passes_on_every_host(checksum, monkeypatch):
    source = "import os" + edited("FEE = 0", "FEE = os.getenv('FEE')")
    before = checksum(source)
    monkeypatch.setenv("FEE", "1")
    assert checksum(source) == before


def test_file_that_is_replaced_after_the_import_is_not_read(checksum, tmp_path):
    shop = load(tmp_path, REJECTED["typo"])
    Path(sys.modules[shop.__module__].__file__).write_text(SOURCE)
    assert schema_of(shop).checksum.value == checksum(REJECTED["typo"])


def test_source_can_be_in_an_archive(checksum, tmp_path, monkeypatch):
    with zipfile.ZipFile(tmp_path / "app.zip", "w") as archive:
        archive.writestr("zipped_shop.py", SOURCE)
    monkeypatch.syspath_prepend(tmp_path / "app.zip")
    assert schema_of(__import__("zipped_shop").Shop).checksum.value == checksum(SOURCE)


def test_missing_source_warns(tmp_path, caplog):
    assert schema_of(load(tmp_path, f"exec({SOURCE!r})")).checksum is None
    assert "changes to the code of Shop are not detected" in caplog.text
