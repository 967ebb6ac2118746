"""Stored declarations keep their bytes, and so their hashes."""

import pytest

from ritornello_api.functions.declarations import decoded, encoded

FIELDS = (
    b'"parameters":[],"doc":"","attempts":3,"undo":false,"keep_ms":1000,"history":"keep",'
    b'"schedule":null,"schema":null'
)
SAVED = {1: b'{%s,"sealed":true}' % FIELDS, 2: b'{%s,"file":"shop.py"}' % FIELDS}


@pytest.mark.parametrize("number", SAVED)
def test_format(number):
    assert encoded("ship", decoded(SAVED[number])) == SAVED[number]
