"""Simulated nodes get certificates that do not expire while they stay connected."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from souverix.fleetsim.certificates import SimulatedCertificates
from souverix.trust.ca import MAX_LEAF_LIFETIME, new_root
from souverix.trust.files import write_ca
from souverix.trust.keys import new_tls_key, to_pem


def test_a_simulated_node_gets_the_maximum_certificate_lifetime(tmp_path: Path) -> None:
    now, key = datetime.now(UTC), new_tls_key()
    write_ca(tmp_path, new_root(key, "fleet.example", "global", now).certificates, to_pem(key))

    leaf = SimulatedCertificates(tmp_path).get_or_issue("n1").leaf

    # Certificates store whole seconds.
    assert leaf.not_valid_after_utc >= now + MAX_LEAF_LIFETIME - timedelta(seconds=1)
