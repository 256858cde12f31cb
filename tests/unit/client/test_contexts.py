"""Validation of context addresses, credentials and the contexts file."""

from pathlib import Path

import pytest

from souverix.client import BadInput, Client, Context


@pytest.mark.parametrize("text", ["", ",", "127.0.0.1", "127.0.0.1:", ":1", "127.0.0.1:0", "127.0.0.1:70000", "::1:x"])
def test_invalid_addresses_are_rejected(text: str) -> None:
    with pytest.raises(BadInput):
        Context(server=text).addresses()


@pytest.mark.parametrize(
    "text", ["10.1.2.3:7400", "example.test:7400", "0.0.0.0:1", "[fe80::1]:1", "127.example.test:1"]
)
def test_remote_hosts_require_tls(text: str) -> None:
    with pytest.raises(BadInput, match="TLS is required"):
        Context(server=text).addresses()
    assert Context(server=text, ca="roots.pem").addresses() == [text]


def test_addresses_are_tried_once_each_in_order() -> None:
    text = "127.0.0.1:1, [::1]:2,localhost:3,127.0.0.1:1"
    assert Context(server=text).addresses() == ["127.0.0.1:1", "[::1]:2", "localhost:3"]


@pytest.mark.parametrize(
    "context",
    [
        Context(tls="d", ca="roots.pem"),
        Context(token_file="token"),
        Context(token_file="token", tls="d"),
        Context(token="a.b.c"),
        Context(server_name="region-a"),
        Context(cert="c.pem", ca="roots.pem"),
        Context(cert="c.pem", key="c.pem"),
        Context(tls="/nowhere"),
    ],
    ids=repr,
)
def test_incompatible_credentials_are_rejected(context: Context) -> None:
    with pytest.raises(BadInput):
        context.credentials()


def test_token_file_is_reread_for_each_request_and_must_be_private(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.touch(0o600)
    context = Context(token_file=str(file))
    for token in ("a.b.c", "d.e.f"):
        file.write_text(f"{token}\n")
        assert dict(context.metadata())["authorization"] == f"Bearer {token}"
    file.chmod(0o644)
    with pytest.raises(BadInput, match="accessible to all users on this host"):
        context.metadata()


@pytest.fixture
def contexts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file with contexts."""
    file = tmp_path / "contexts.toml"
    monkeypatch.setenv("SOUVERIX_CONTEXTS", str(file))
    return file


def test_a_context_is_read_by_its_name_or_by_default(contexts: Path) -> None:
    contexts.write_text(
        'default = "lab"\n'
        '[contexts.lab]\nserver = "127.0.0.1:1"\ntimeout_s = 5\n'
        '[contexts.field]\nserver = "a1.example:1"\ntls = "/keys"\ncurrent = true\n'
    )
    assert Context.load() == Context(server="127.0.0.1:1", timeout_s=5)
    assert Context.load("field") == Context(server="a1.example:1", tls="/keys", current=True)
    with pytest.raises(BadInput, match="no context 'attic'"):
        Context.load("attic")


@pytest.mark.parametrize("line", ["server = 7400", 'servers = "127.0.0.1:1"', "current = 1", "="])
def test_invalid_context_is_rejected(contexts: Path, line: str) -> None:
    contexts.write_text(f'default = "lab"\n[contexts.lab]\n{line}\n')
    with pytest.raises(BadInput, match=r"contexts\.toml"):
        Context.load()


@pytest.mark.parametrize(
    ("variables", "name", "overrides", "expected"),
    [
        ({}, "", {}, ("lab:1", "user:lab", 10)),
        ({"PRINCIPAL": "user:env", "TIMEOUT": "1m"}, "", {}, ("lab:1", "user:env", 60)),
        # The credentials of the default context do not go to another server.
        ({"SERVER": "env:1"}, "", {}, ("env:1", "", 10)),
        ({}, "", {"server": "given:1"}, ("given:1", "", 10)),
        ({"CONTEXT": "field", "SERVER": "env:1", "PRINCIPAL": "user:env"}, "", {}, ("field:1", "", 10)),
        ({"CONTEXT": "field"}, "lab", {"principal": "user:given"}, ("lab:1", "user:given", 10)),
    ],
)
def test_precedence_is_overrides_then_named_context_then_environment_then_default(
    contexts: Path,
    monkeypatch: pytest.MonkeyPatch,
    variables: dict[str, str],
    name: str,
    overrides: dict[str, str],
    expected: tuple[str, str, float],
) -> None:
    contexts.write_text(
        'default = "lab"\n[contexts.lab]\nserver = "lab:1"\nprincipal = "user:lab"\n'
        '[contexts.field]\nserver = "field:1"\n'
    )
    for variable, value in variables.items():
        monkeypatch.setenv(f"SOUVERIX_{variable}", value)
    context = Context.load(name, **overrides)
    assert (context.server, context.principal, context.timeout_s) == expected


@pytest.mark.usefixtures("contexts")
def test_a_client_without_a_context_reads_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(BadInput, match="no server address"):
        Client()
    monkeypatch.setenv("SOUVERIX_SERVER", "127.0.0.1:1")
    assert Client().context == Context(server="127.0.0.1:1")
