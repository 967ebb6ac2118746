"""How long the certificates in a PEM file are valid."""

from datetime import UTC, datetime

import pytest
import trustme

from ritornello_cluster.network.certificates import Validity, authority_validity, chain_validity

BEGIN = datetime(2020, 1, 1, tzinfo=UTC)
SOON = datetime(2030, 1, 1, tzinfo=UTC)
LATE = datetime(2060, 1, 1, tzinfo=UTC)  # from 2050 on, certificates write dates in another way


def issued(end: datetime) -> bytes:
    """A certificate, and its key."""
    leaf = trustme.CA().issue_cert("node-1", not_before=BEGIN, not_after=end)
    return leaf.private_key_and_cert_chain_pem.bytes()


def test_a_chain_ends_with_its_first_certificate_and_authorities_with_their_last() -> None:
    pem = b"# a comment\n" + issued(LATE).replace(b"\n", b"\r\n") + issued(SOON)
    assert chain_validity(pem) == Validity(1_577_836_800_000, 1_893_456_000_000)
    assert authority_validity(pem) == Validity(1_577_836_800_000, 2_840_140_800_000)


@pytest.mark.parametrize(
    "pem", [b"", b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"]
)
def test_a_file_without_a_certificate_has_no_validity(pem: bytes) -> None:
    assert (chain_validity(pem), authority_validity(pem)) == (None, None)
