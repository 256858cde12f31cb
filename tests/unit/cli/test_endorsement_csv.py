"""The reader of TPM lists accepts what spreadsheets write, and names the cause of an error."""

import pytest

from souverix.cli.commands.trust.endorsement_csv import EndorsementKeyFile
from souverix.client.errors import BadInput


def read(text: str) -> EndorsementKeyFile:
    return EndorsementKeyFile(text.encode(), "north", "node", None)


def test_the_separator_line_of_excel_is_obeyed_and_counted() -> None:
    file = read(f"sep=;\r\nnode;fingerprint\r\nn1;{'a' * 64}\r\nn2;\r\n")
    assert [(row.number, row.entry.node) for row in file.lines] == [(3, "n1")]
    assert file.problems == {4: "missing key"}


@pytest.mark.parametrize("text", ["", "\ufeff\r\n"])
def test_an_empty_file_is_called_empty(text: str) -> None:
    with pytest.raises(BadInput, match="is empty"):
        read(text)
