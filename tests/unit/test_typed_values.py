import pytest

from souverix.typed_values import LABEL_KEY, LABEL_VALUE, TAG, VERSION, ValueRule, is_valid_id


@pytest.mark.parametrize("text", ["a", "edge-zone-a1", "0", "a" * 63])
def test_dns_labels_are_valid_ids(text: str) -> None:
    assert is_valid_id(text)


@pytest.mark.parametrize("text", ["", "-a", "a-", "A", "a.b", "a/b", "a" * 64, "a\n", "ä"])
def test_other_strings_are_invalid_ids(text: str) -> None:
    assert not is_valid_id(text)


@pytest.mark.parametrize(
    ("rule", "valid", "invalid"),
    [
        (TAG, ["lab", "Tromsø 2", "env=prod", "a:b/c"], ["", "radio,lab", "lab\r", " lab", "\ufefflab", "edge-*"]),
        (LABEL_KEY, ["site", "souverix/owner", "a.b"], ["", "a,b", "a=b", "site ", "site\r", "*"]),
        (LABEL_VALUE, ["", "=1+1", "Oslo, Norway", "CN=gw1,O=Example", "a\nb"], ["1,b=2", "1, b=2", "oslo\r", " 1"]),
        (
            VERSION,
            ["1.10", "v2", "1:2.0~rc1-9+deb12u2", "4c1f09a", "N2HET77W (1.60 )"],
            ["1.0,web=2.0", "1.*", "=1.0", ">=1.2", "^1.2", "~1.2", "1.0\r", "1.0 "],
        ),
    ],
    ids=["tag", "label key", "label value", "version"],
)
def test_a_rule_rejects_lists_patterns_and_invisible_characters(
    rule: ValueRule, valid: list[str], invalid: list[str]
) -> None:
    assert [text for text in valid + invalid if not rule.find_problem(text)] == valid
    assert rule.find_problem(invalid[-1]) == f"{invalid[-1]!r} is not a valid {rule.noun}: must be {rule.expected}"
