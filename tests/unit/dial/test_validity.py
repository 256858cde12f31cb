"""Certificate validity times are parsed without an X.509 library."""

from datetime import UTC, datetime, timedelta

from hypothesis import given
from hypothesis import strategies as st

from souverix.dial.validity import find_validity_problem
from souverix.trust.ca import new_root
from souverix.trust.certificates import to_pem
from souverix.trust.keys import new_tls_key
from tests.support.examples import examples

SECOND = timedelta(seconds=1)


@examples(percent=30)
@given(st.datetimes(datetime(1971, 1, 1), datetime(2100, 1, 1), timezones=st.just(UTC)))
def test_parser_matches_the_library_for_both_time_encodings(made_at: datetime) -> None:
    (root,) = new_root(new_tls_key(), "fleet.example", "global", made_at).certificates
    pem, begins, ends = to_pem([root]), root.not_valid_before_utc, root.not_valid_after_utc
    assert find_validity_problem(pem, begins) == find_validity_problem(pem, ends) == ""
    assert find_validity_problem(pem, ends + SECOND) == f"the client certificate expired at {ends:%FT%TZ}"
    assert f"not valid until {begins:%FT%TZ}" in find_validity_problem(pem, begins - SECOND)
