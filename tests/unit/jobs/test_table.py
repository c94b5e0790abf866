"""CSV as the bundled jobs read it."""

from pathlib import Path

import pytest

from raftos.bundled.report import NOTES, BadInput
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


def table(content):
    Path("t.csv").write_bytes(content if isinstance(content, bytes) else content.encode())
    return Table(Path("t.csv"))


@pytest.mark.parametrize(
    "days",
    ["Mar 10|Mar 11", "03/10|03/11", "10/03|11/03", "Mar 30|Mar 31|Apr 01", "Mar 10 9:00|Mar 10 10:00"],
)
def test_days_without_a_year_are_ambiguous(days):
    with pytest.raises(BadInput, match=r"line 2.*ambiguous.*--dates my"):
        load("day,é\n" + "".join(f"{day},1\n" for day in days.split("|")))


def test_months_with_short_years():
    assert load("day,é\nDec-23,1\nJan-24,1")[0] == ["2023-12-01", "2024-01-01"]
    assert load("day,é\nMar-98,1\nMar-99,1")[0] == ["1998-03-01", "1999-03-01"]
    assert load("day,é\nMar-10,1\nMar-11,1", order="my")[0] == ["2010-03-01", "2011-03-01"]


@pytest.mark.parametrize(
    "end", [",Total,11", "Total,,11\nSource: sales, audited\n* estimate", ",SUM:,11\n\nNote"]
)
def test_totals_are_dropped_with_a_note(end, capsys):
    assert table(f"id,name,n\n1,a,5\n2,b,6\n{end}").numbers("n") == [5, 6]
    assert "totals in line 4" in capsys.readouterr().err


def test_row_named_total_is_data_if_data_follows():
    assert table("name,n\nShell,5\nTotal,6\nBP,7").numbers("n") == [5, 6, 7]
    assert list(table("name,n\nShell,5\nTotal,6\nBP,n/a").lines) == [2, 3, 4]


def test_mixed_encodings_are_rejected_and_a_guess_is_noted(capsys):
    with pytest.raises(BadInput, match="line 3 is not UTF-8"):
        table("city,n\nZürich,1\n".encode() + b"Gen\xe8ve,2\nCaf\xe9,3\n")
    assert table("Łódź,n\n1,2".encode("cp1250")).numbers("n") == [2]
    assert "assuming Windows-1252" in capsys.readouterr().err
    assert table("«\xa0café\xa0»,n\n1,2".encode("cp1252")).names[0] == "«\xa0café\xa0»"


@pytest.mark.parametrize(
    ("text", "names"),
    [
        (",0,1,target\n0,0.5,1.5,1\n1,2.5,3.5,0", "column 1|0|1|target"),
        ("country,2022,2023\nDE,83,84\nXX,n/a,n/a\nFR,67,68", "country|2022|2023"),
        ("Population\ncountry,2024-01,2024-02\nDE,83,84\nFR,67,68", "country|2024-01|2024-02"),
        ("# made by tool, v2\nx,y\n1,2\n3,4", "x|y"),
        ("# made by tool, v2\ncountry,2022\nDE,83\nFR,67", "country|2022"),
        ("#,y\n1,2\n3,4", "#|y"),
        ("#name,city\nAnn,Oslo\nBob,Rome", "#name|city"),
        ("# name,city\nAnn,Oslo\nBob,Rome", "# name|city"),
        ("# name,year\nAnn,1990\nBob,1500", "# name|year"),
        ("Sales,2024\nx,y\n1,2\n3,4", "x|y"),
    ],
)
def test_header_is_found(text, names):
    assert table(text).names == names.split("|")


@pytest.mark.parametrize(
    "text", ["Ann,1990\nBob,1985", "0,1,setosa\n5,3,setosa", "0,Ann\n1,Bob", "a,1,2\nb,3,4"]
)
def test_data_is_not_taken_for_a_header(text):
    with pytest.raises(BadInput, match="column names"):
        table(text)


def test_columns_are_whole_across_batches():
    count = 30_000
    found = table("n,kind,rare\n" + "".join(f"{n},{'éa'[n % 2]}\n" for n in range(count)))
    data = found.dataset("kind")
    assert list(found.lines) == list(range(2, count + 2))
    assert data.features == ["n"]
    assert list(data.columns[0]) == list(range(count))
    assert data.categories == {"kind": ["a", "é"]}
    assert list(data.y) == [1, 0] * (count // 2)


def test_real_table_is_cleaned_for_training_and_says_how():
    header = ",PassengerId,ticket,power,kind,name\n"
    kinds = ["", "rare", *"ab" * 99]
    rows = (
        f"{n},{3 * n},{'A/' * (n % 4 == 0)}{n},{n if n % 50 else '?'},{kind},x{n}\n"
        for n, kind in enumerate(kinds)
    )
    NOTES.clear()
    data = (found := table(header + "".join(rows))).dataset(None, min_class_rows=4)
    assert data.target == "kind"
    assert data.features == ["power"]
    assert data.categories == {"kind": ["a", "b"]}
    assert list(found.lines) == list(range(4, 202))
    assert list(data.y) == [0, 1] * 99
    assert found.skipped == 2
    assert [n for n, each in enumerate(data.columns[0], 2) if each != n] == [50, 100, 150]
    for name in ("column 1", "PassengerId", "ticket", "power", "name", "line 2", "line 3"):
        assert name in str(found.summary()["notes"])


def test_ignored_columns_must_exist():
    Path("t.csv").write_text("a,b\n1,2\n")
    assert Table(Path("t.csv"), None, ["A"]).names == ["b"]
    for ignored in (["c"], ["a", "b"]):
        with pytest.raises(BadInput, match="no column"):
            Table(Path("t.csv"), None, ignored)


def test_skipping_every_row_is_an_error():
    with pytest.raises(BadInput, match="every row has no 'b'"):
        table("a,b\n1,\n2,\n").dataset("b")
