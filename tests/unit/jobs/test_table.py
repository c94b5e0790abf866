"""CSV as the bundled jobs read it."""

from pathlib import Path

import pytest

from raftos.bundled.report import BadInput
from raftos.bundled.table import Table

pytestmark = pytest.mark.usefixtures("project")


def load(text, encoding="utf-8", decimal=None, order=None):
    Path("t.csv").write_text(text, encoding)
    table = Table(Path("t.csv"), decimal)
    return [str(each.date()) for each in table.dates("day", order)], table.numbers("é", required=True)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize(
    "text",
    [
        "day,é\n2024-02-01,1234.5\n2024-02-13,-2",
        "sep=;\r\nSales;;\r\n;;\r\nday;é;\r\n01.02.2024;1.234,50 €;\r\n13.02.2024;-2,00;\r\nTotal;1232,5;",
        'day,é\n2/1/2024 1:00 PM,"$1,234.50"\n\n2/13/2024 12:00 AM,(2)',
        "\tday\té\n0\t1-Feb-24\t1 234,5\n1\tFebruary 13, 2024\t-200%",
    ],
)
def test_spreadsheet_forms_give_the_same_values(text, encoding):
    assert load(text, encoding) == (["2024-02-01", "2024-02-13"], [1234.5, -2])


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("day,é\n01/01/2024,1\n01/02/2024,1", "line 3.*--dates dmy or --dates mdy"),
        ("day,é\n13/02/2024,1\n02/14/2024,1", "line 3"),
        ("day;é\n2024;1.234", "line 2.*--decimal"),
        ("day,é\n2024,1\n2025,#DIV/0!", "line 3.*DIV"),
        ("day,é\n2024,1\n2025,", "line 3.*missing"),
        ("day,é\n2023,1\n2024,1\n2025,1,5", "line 4"),
        ('day,é\n2024,1\n2025,"1', "quotes"),
        ("day,day\n2024,1", "two columns"),
        ("2024,1\n2025,2", "column names"),
        ("2024-01-01,1\n2025-01-01,2", "column names"),
        ("", "column names"),
        ("PK\3\4\0", "not a text file"),
    ],
)
def test_bad_table_names_its_cause(text, cause):
    with pytest.raises(BadInput, match=cause):
        load(text)


def test_options_resolve_ambiguity():
    assert load("day;é\n01/02/2024;1.234", decimal=",", order="dmy") == (["2024-02-01"], [1234])


def test_single_column_with_decimal_commas():
    Path("t.csv").write_text("load\n1,5\n2,25\n")
    assert Table(Path("t.csv")).numbers("load") == [1.5, 2.25]
