"""The passwords and query values of URLs in errors are not stored."""

from dataclasses import dataclass

import pytest

from ritornello.functions.values.final import error_of, raised_of, with_shapes
from ritornello.runs.masking import mask_urls


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("url: /v1/a?key=s3&n=2 (Caused by", "url: /v1/a?key=***&n=*** (Caused by"),
        ("for url 'https://h/a?sig=s3%3D='.", "for url 'https://h/a?sig=***'."),
        ("'/a?q=two words&key=s3'", "'/a?q=*** words&key=***'"),
        ("https://h/#access_token=s3", "https://h/#access_token=***"),
        ("https://h/?next=/b?key=s3", "https://h/?next=***"),
        ("postgresql+psycopg://app:s3@db:5432/x", "postgresql+psycopg://app:***@db:5432/x"),
        ("redis://:s3@h, amqp://a@b:s@3/x@h", "redis://:***@h, amqp://a@b:***@h"),
        ("mysql://app:12345@h/x?to=a@b", "mysql://app:***@h/x?to=***"),
        ("mysql://app:s?3@h", "mysql://app:***@h"),
        ("https://s3@h/shop.git", "https://***@h/shop.git"),
    ],
)
def test_a_credential_is_masked(text, expected):
    assert mask_urls(text) == mask_urls(expected) == expected


@pytest.mark.parametrize(
    "text",
    [
        "no account for anna@example.org. Is R&D=5? x=1",
        "http://h:8080/users/anna@example.org",
        "http://[::1]:80/anna@example.org",
        "ssh://git@h/shop.git",
        "https://h/a?empty=",
    ],
)
def test_other_text_stays(text):
    assert mask_urls(text) == text


@dataclass
class Attempt:
    url: str


class Refused(Exception):
    attempts: tuple[Attempt]


def test_a_recorded_error_is_masked_and_keeps_the_types_of_its_attributes():
    error = Refused("/a?key=s3", 7)
    vars(error).update(output=b"\xff /a?key=s3", attempts=(Attempt("/a?key=s3"),))
    back = error_of(with_shapes(raised_of(error), error), Refused)
    assert (type(back), back.args) == (Refused, ("/a?key=***", 7))
    assert vars(back) == {"output": b"\xff /a?key=***", "attempts": (Attempt("/a?key=***"),)}
