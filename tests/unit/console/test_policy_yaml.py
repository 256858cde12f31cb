"""The policy editor reports errors at their lines, and treats its text as untrusted."""

import pytest

from souverix.console.resources.policy_yaml import InvalidDocument, PolicySource, diff_texts

HEAD = "policy:\n  name: d/p\n  spec:\n    "
BOMB = ", ".join(f"&a{level + 1} [*a{level}, *a{level}]" for level in range(40))


@pytest.mark.parametrize(
    ("spec", "line", "message"),
    [
        ("priorty: 1", 4, "unknown field"),
        ("tags:\n    - a\n    - 1", 6, "must be a string"),
        ("priority: 1\n    priority: 2", 5, "duplicate key"),
        ('version: "1\n    priority: 2', 4, "quoted scalar"),
        ("version: !secret x", 4, "plaintext secret"),
        ("version: !include /etc/passwd", 4, "!include"),
        ("version: !!python/object/apply:os.getenv [HOME]", 4, "constructor"),
        ("{}\nbinding: {}", 5, "top-level key"),
        ("{}\n---\nbinding: {}", 0, "one document"),
        ("enforced: !!bool maybe", 0, "cannot read"),
        pytest.param(f"tags: [&a0 x, {BOMB}]", 4, "beyond the size limit", id="aliases"),
        pytest.param(f"tags: [&a [{'x, ' * 999}], {'*a, ' * 60}]", 4, "too many values", id="values"),
        ("priority: 1.0", 4, "would be stored as the number 1; quote it"),
    ],
)
def test_an_error_is_reported_at_its_line(spec: str, line: int, message: str) -> None:
    with pytest.raises(InvalidDocument, match=message) as failure:
        PolicySource(HEAD + spec)
    assert failure.value.problems[0].line == line


def test_values_are_never_expanded() -> None:
    source = PolicySource(HEAD + "tags: ['${HOME}', '@/etc/passwd']")
    assert source.policy.spec.tags == ["${HOME}", "@/etc/passwd"]


def test_the_diff_of_a_large_policy_is_exact_for_a_local_edit_and_coarse_otherwise() -> None:
    text = "".join(f"a{index}\nb{index}\n" for index in range(10_000))

    assert diff_texts(text, text) == []
    local_diff = diff_texts(text, text.replace("a5\n", "c\n"))
    assert local_diff == [" b3", " a4", " b4", "-a5", "+c", " b5", " a6", " b6"]
    assert {line[0] for line in diff_texts(text, text.replace("a", "c"))} == {"-", "+"}
