import pytest

from controller.features.supply.sboms.purls import Package, purl_version_range, read_purl, read_range
from controller.features.supply.sboms.version_ranges import InRange, InvalidRange

OPENSSL = Package("deb", "debian", "openssl")


def test_qualifiers_do_not_distinguish_packages() -> None:
    purl = read_purl("pkg:deb/debian/openssl@3.0.11-1~deb12u2?arch=amd64#docs")
    assert purl is not None
    assert (purl.package, purl.version) == (OPENSSL, "3.0.11-1~deb12u2")


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("pkg:pypi/Foo_Bar@1", "pkg:PYPI/foo-bar@1"),
        ("pkg:pypi/zope.interface", "pkg:pypi/zope-interface"),
        ("pkg:deb/Debian/OpenSSL", "pkg:deb/debian/openssl"),
        ("pkg:deb/openssl?distro=debian-12", "pkg:deb/debian/openssl"),
        ("pkg:rpm/RHEL/dbus@1.12-8?epoch=1", "pkg:rpm/redhat/dbus@1:1.12-8?epoch=1"),
        ("pkg:rpm/opensuse.leap/zypper", "pkg:rpm/opensuse-leap/zypper"),
        ("pkg:deb/debian/util-linux@2.38-5?epoch=0", "pkg:deb/debian/util-linux@2.38-5"),
        ("pkg:npm/%40Angular/Core", "pkg:npm/@angular/core"),
        ("pkg:nuget/Newtonsoft.Json", "pkg:nuget/newtonsoft.json"),
        ("pkg:golang/github.com/Foo/Bar@v2.0.0#v2", "pkg:golang/github.com/foo/bar/v2@v2.0.0"),
    ],
)
def test_equivalent_package_spellings_are_equal(one: str, other: str) -> None:
    first, second = read_purl(one), read_purl(other)
    assert first is not None
    assert second is not None
    assert first[:2] == second[:2]


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("pkg:maven/a/Log4j", "pkg:maven/a/log4j"),
        ("pkg:rpm/fedora/ImageMagick", "pkg:rpm/fedora/imagemagick"),
        ("pkg:deb/debian/openssl", "pkg:deb/ubuntu/openssl"),
        ("pkg:deb/openssl?distro=bookworm", "pkg:deb/debian/openssl"),
        ("pkg:cargo/Rand", "pkg:cargo/rand"),
    ],
)
def test_potentially_distinct_packages_are_not_merged(one: str, other: str) -> None:
    first, second = read_purl(one), read_purl(other)
    assert first is not None
    assert second is not None
    assert first.package != second.package


@pytest.mark.parametrize("text", ["", "openssl", "http://a/b", "pkg:deb", "pkg:" + "x" * 2000])
def test_invalid_package_url_is_not_parsed(text: str) -> None:
    assert read_purl(text) is None


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        ("<3.0.11-1~deb12u2", "3.0.11-1~deb12u1", "3.0.11-1~deb12u2"),
        ("< 1:1.0", "9.9", "2:0.1"),
        (">=1.0|<1.2", "1.1~rc1-1", "1.2"),
        (">=1.0,<1.2", "1.0", "0.9"),
        ("vers:deb/<2", "1.9", "2.0+b1"),
        ("=1.0", "1.0", "1.0-1"),
    ],
)
def test_ranges_follow_the_scheme_of_the_type(text: str, inside: str, outside: str) -> None:
    range_ = read_range(text, OPENSSL)
    assert (range_.evaluate(inside), range_.evaluate(outside)) == (InRange.YES, InRange.NO)


def test_wildcard_range_contains_every_version() -> None:
    for text in ("", "*", "vers:deb/*", "vers:bogus/*"):
        assert read_range(text, Package("unheard-of", "", "x")).evaluate("odd one") is InRange.YES


@pytest.mark.parametrize("kind", ["generic", "oci", "unheard-of"])
def test_unknown_scheme_yields_unknown_instead_of_out_of_range(kind: str) -> None:
    range_ = read_range("<1", Package(kind, "", "x"))
    assert range_.scheme == ""
    assert range_.evaluate("2") is InRange.UNKNOWN


@pytest.mark.parametrize("text", ["pkg:github/a/b@234fd47e", "pkg:oci/x@sha256:12"])
def test_unordered_version_supports_only_equality(text: str) -> None:
    purl = read_purl(text)
    assert purl is not None
    range_ = purl_version_range(purl)
    assert range_.evaluate(purl.version) is InRange.YES
    assert range_.evaluate("sha256:13") is InRange.UNKNOWN


def test_range_with_another_scheme_is_rejected() -> None:
    with pytest.raises(InvalidRange, match="uses deb versions"):
        read_range("vers:deb/<5", Package("npm", "", "lodash"))


def test_version_that_is_invalid_for_its_scheme_is_unknown() -> None:
    range_ = read_range("<2", Package("pypi", "", "x"))
    assert range_.evaluate("not a version") is InRange.UNKNOWN
    assert range_.evaluate("1" * 1000) is InRange.UNKNOWN
    assert range_.evaluate("") is InRange.UNKNOWN


@pytest.mark.parametrize("text", ["<=<1", "vers:deb", "vers:/<1", "<1|" * 65 + "<1", "<" + "1" * 2000, "<é", "|", "<"])
def test_invalid_range_is_rejected(text: str) -> None:
    with pytest.raises(InvalidRange):
        read_range(text, OPENSSL)
