"""Text, TOML and secrets, as editors and shells save them."""

from collections.abc import Callable
from io import BytesIO

import pytest

from souverix.inputs.secrets import decode_secret, decode_token, read_password
from souverix.inputs.text import MAX_INPUT_BYTES, InputError, decode_text
from souverix.inputs.toml import parse_toml


def decode_password(data: bytes) -> str:
    return read_password(BytesIO(data))


@pytest.mark.parametrize("decode", [decode_secret, decode_token, decode_password])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("line_end", ["", "\n", "\r\n"])
def test_a_secret_has_no_byte_order_mark_or_final_line_end(
    decode: Callable[[bytes], str], encoding: str, line_end: str
) -> None:
    assert decode(f"blå hest{line_end}".encode(encoding)) == "blå hest"


def test_only_a_token_loses_its_spaces() -> None:
    data = b" a \nb\n\n"
    assert (decode_secret(data), decode_password(data), decode_token(data)) == (" a \nb\n", " a ", "a \nb")


@pytest.mark.parametrize("decode", [decode_text, decode_secret, decode_token, decode_password, parse_toml])
def test_utf16_is_rejected_by_name(decode: Callable[[bytes], object]) -> None:
    with pytest.raises(InputError, match=r"line 1: not valid UTF-8.*UTF-16"):
        decode("a = 1\r\n".encode("utf-16"))


@pytest.mark.parametrize("start", [b"", b"\xef\xbb\xbf"])
def test_an_invalid_byte_is_reported_with_its_line(start: bytes) -> None:
    with pytest.raises(InputError, match="line 3: not valid UTF-8"):
        decode_text(start + "a\r\n\r\nø".encode("cp1252"))


def test_toml_can_have_a_byte_order_mark_crlf_and_tabs() -> None:
    assert parse_toml('[a]\r\n\tb\t= """\r\nc\r\n"""\t# d\r\n'.encode("utf-8-sig")) == {"a": {"b": "c\n"}}


def test_a_toml_error_shows_an_invisible_character() -> None:
    with pytest.raises(InputError, match=r"line 2: not valid TOML at column 4: .*; found '\\xa0'"):
        parse_toml("a = 1\r\nb =\xa01".encode())


def test_toml_is_limited_in_size_and_nesting() -> None:
    with pytest.raises(InputError, match="size limit"):
        parse_toml(b"#" * (MAX_INPUT_BYTES + 1))
    with pytest.raises(InputError, match="not valid TOML"):
        parse_toml(b"a = " + b"[" * 100_000)
