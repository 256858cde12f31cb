import pytest

from federation.events.identifiers import is_valid_id


@pytest.mark.parametrize("text", ["a", "edge-zone-a1", "0", "a" * 63])
def test_dns_labels_are_valid_ids(text: str) -> None:
    assert is_valid_id(text)


@pytest.mark.parametrize("text", ["", "-a", "a-", "A", "a.b", "a/b", "a" * 64, "a\n", "ä"])
def test_other_strings_are_invalid_ids(text: str) -> None:
    assert not is_valid_id(text)
