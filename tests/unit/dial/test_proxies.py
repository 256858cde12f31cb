import os

import httpx
import pytest

from souverix.dial.proxies import Proxy, ProxyInvalid, find_proxy, httpx_options

PROXY = {"https_proxy": "http://proxy.example:3128"}


@pytest.mark.parametrize("variable", ["https_proxy", "HTTPS_PROXY", "grpc_proxy", "http_proxy"])
def test_standard_proxy_variables_are_honored(variable: str) -> None:
    assert find_proxy("hub.example:7400", {variable: "[::1]:3128"}) == Proxy("[::1]:3128")
    assert find_proxy("hub.example:7400", {variable: ""}) is None


@pytest.mark.parametrize(
    ("address", "no_proxy", "is_exempt"),
    [
        ("localhost:7400", "", True),
        ("127.0.0.1:7400", "", True),
        ("[::1]:7400", "", True),
        ("hub.example:7400", "*", True),
        ("Hub.Example:7400", "a.test, .example", True),
        ("hub.example:7400", "example", True),
        ("hub.example:7400", "hub.example:7400", True),
        ("hub.example:7400", "hub.example:443", False),
        ("myhub.example:7400", "hub.example", False),
        ("10.1.2.3:7400", "example,10.0.0.0/8", True),
        ("10.1.2.3:7400", "2.3", False),
        ("[fd00::7]:7400", "10.0.0.0/8,fd00::/8", True),
    ],
)
def test_exempt_hosts_have_no_proxy(address: str, no_proxy: str, is_exempt: bool) -> None:
    assert (find_proxy(address, {**PROXY, "NO_PROXY": no_proxy}) is None) == is_exempt


def test_credentials_are_decoded_and_not_shown() -> None:
    proxy = find_proxy("hub.example:1", {"https_proxy": "http://site:p%40ss@proxy.example:3128/"})
    assert proxy == Proxy("proxy.example:3128", "Basic c2l0ZTpwQHNz")
    assert "c2l0" not in repr(proxy)


@pytest.mark.parametrize("url", ["socks5://me:secret@p:1", "http://secret:12/34@p:1", "http://me:secret", "http://"])
def test_invalid_value_is_not_echoed(url: str) -> None:
    with pytest.raises(ProxyInvalid, match="ignoring https_proxy") as invalid:
        find_proxy("hub.example:7400", {"https_proxy": url})
    assert "secret" not in str(invalid.value)


def test_httpx_ignores_only_socks_proxies(monkeypatch: pytest.MonkeyPatch) -> None:
    url, socks = "https://hooks.example/a", {"all_proxy": "socks5://gate.invalid"}
    assert httpx_options(url, PROXY) == {}
    assert httpx_options(url, socks)["proxy"] is None
    assert httpx_options(url, socks | PROXY)["proxy"] == PROXY["https_proxy"]
    assert httpx_options(url, socks | PROXY | {"no_proxy": "hooks.example"})["proxy"] is None
    monkeypatch.setenv("all_proxy", socks["all_proxy"])
    httpx.Client(**httpx_options(url, os.environ)).close()
