"""Tables fit the terminal without truncating values, and piped output has one line per row."""

import pkgutil
import sys
from collections.abc import Iterator, Sequence
from importlib import import_module

import pytest

from souverix.cli import commands
from souverix.cli.global_options import Format
from souverix.cli.output.output import Output
from souverix.cli.output.table import Abridged, Key, Minor, Wide, get_key_columns

WIDTH = 80
HEADINGS = ("STATE", Key("ID"), Minor("AGE"), "REASON", Wide("LABELS"))
REASON = " ".join(["the link is down"] * 6)
ROWS = [["OPEN", "n1", "5m", REASON, "site=a,tier=b"], ["OPEN", "n2", "", "", ""]]


def declared_tables() -> Iterator[tuple[str, Sequence[str]]]:
    """Returns the headings of all tables that command modules declare, directly or in a resource."""
    for found in pkgutil.walk_packages(commands.__path__, f"{commands.__name__}."):
        for name, value in vars(import_module(found.name)).items():
            columns = getattr(value, "columns", value)
            is_declared = name.isupper() and name[0] != "_" and isinstance(columns, dict | tuple)
            if is_declared and columns and all(str(column).isupper() for column in columns):
                yield f"{found.name}.{name}", tuple(columns)


def terminal(monkeypatch: pytest.MonkeyPatch, format: Format, width: int = WIDTH) -> Output:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", str(width))
    return Output(format, color=False)


def test_every_table_fits_80_columns_and_loses_no_column(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    tables = dict(declared_tables())
    assert len(tables) > 30
    for name, headings in tables.items():
        keys = get_key_columns(headings)
        row = [
            f"{at:02}-edge-zone-a1-gateway" if at in keys else f"{at:02}-start {'text ' * at}{at:02}-end"
            for at in range(len(headings))
        ]
        terminal(monkeypatch, Format.TABLE).table(headings, [row], "")
        out, err = capsys.readouterr()
        lines = out.splitlines()
        assert max(map(len, lines)) <= WIDTH, name
        assert all(row[at] in lines[1] for at in keys), name
        for heading, value in zip(headings, row, strict=True):
            is_shown = value in " ".join(out.split())
            is_shown |= isinstance(heading, Abridged) and value[:30] in out
            is_announced = isinstance(heading, Minor) and heading in err
            assert is_shown or is_announced or isinstance(heading, Wide), (name, heading)


def test_overflowing_values_are_printed_below_their_row(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    terminal(monkeypatch, Format.TABLE).table(HEADINGS, ROWS, "")
    assert capsys.readouterr().out.splitlines() == [
        "STATE  ID  AGE",
        "OPEN   n1  5m",
        "    reason: the link is down the link is down the link is down the link is down",
        "      the link is down the link is down",
        "OPEN   n2  -",
    ]


def test_low_priority_column_is_hidden_with_a_note(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    terminal(monkeypatch, Format.TABLE, 112).table(HEADINGS, ROWS, "")
    out, err = capsys.readouterr()
    assert out.splitlines()[:2] == ["STATE  ID  REASON", f"OPEN   n1  {REASON}"]
    assert err == "-o wide also shows AGE\n"


def test_values_are_abbreviated_only_on_a_terminal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    table = (("ID", Abridged("ANSWER")), [["n1", "x" * 500]], "")
    Output(Format.TABLE).table(*table)
    assert "x" * 500 in capsys.readouterr().out
    terminal(monkeypatch, Format.TABLE).table(*table)
    assert capsys.readouterr().out.splitlines()[2] == f"    answer: {'x' * 67}…"


def test_wide_shows_every_column_in_the_row(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    terminal(monkeypatch, Format.WIDE).table(HEADINGS, ROWS, "")
    assert capsys.readouterr().out.splitlines()[1] == f"OPEN   n1  5m   {REASON}  site=a,tier=b"


def test_a_pipe_gets_one_whole_line_for_each_row(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "20")
    Output(Format.TABLE).table(HEADINGS, ROWS, "")
    assert capsys.readouterr().out.splitlines()[1:] == [f"OPEN   n1  5m   {REASON}", "OPEN   n2  -    -"]


def test_csv_has_one_table_and_no_other_text(capsys: pytest.CaptureFixture[str]) -> None:
    output = Output(Format.CSV)
    output.line("a summary")
    output.table(HEADINGS, ROWS, "")
    output.table(("OTHER",), [["x"]], "")
    out, err = capsys.readouterr()
    assert out == f'STATE,ID,AGE,REASON,LABELS\nOPEN,n1,5m,{REASON},"site=a,tier=b"\nOPEN,n2,,,\n'
    assert "a summary" in err
    assert "only the first table" in err


def test_csv_keeps_text_from_becoming_a_formula(capsys: pytest.CaptureFixture[str]) -> None:
    formulas = ["=1+1", "+47", "-1+1", "@A1", " =1"]
    Output(Format.CSV).table(("ID", "VALUE"), [["n1", text] for text in (*formulas, "-70.50")], "")
    assert capsys.readouterr().out.splitlines()[1:] == [*(f"n1,'{text}" for text in formulas), "n1,-70.50"]


def test_header_is_repeated_on_a_terminal_when_column_widths_change(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    write = terminal(monkeypatch, Format.TABLE).open_table(("ID", "MODE"))
    for name in ("n1", "n2", "node-3"):
        write([[name, "LIVE"]])
    assert capsys.readouterr().out == "ID  MODE\nn1  LIVE\nn2  LIVE\nID      MODE\nnode-3  LIVE\n"
