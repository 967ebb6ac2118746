"""A dict that shows other items than it stores is refused."""

from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass
from typing import Any

import pytest
from django.utils.datastructures import MultiValueDict

import ritornello.sync

pytestmark = pytest.mark.live

FORM = MultiValueDict({"email": ["ada@example.org"]})  # the base class of `request.POST`


class View(dict):  # like Flask's `request.values`
    def items(self):
        return FORM.items()


@dataclass
class Signup:
    form: dict


@pytest.mark.parametrize(
    ("kind", "value", "message"),
    [
        (dict, FORM, r": MultiValueDict .* pass its `\.dict\(\)`"),
        (dict[str, str], FORM, r"pass its `\.dict\(\)`"),
        (Any, {"forms": [1, FORM]}, r"at \$\.forms\[1\]: MultiValueDict"),
        (list, [MultiValueDict({'a"b': ["1"]})], r"at \$\[0\]: MultiValueDict"),
        (Signup, Signup(FORM), r"at \$\.form: MultiValueDict"),
        (dict, {"form": View()}, "pass a plain dict"),
    ],
)
def test_it_is_refused_before_any_effect(ritornello_server, kind, value, message):
    app = ritornello.sync.App(ritornello_server.url)

    @app.handler("signups")
    def handle(_session, _payload: kind): ...

    @app.function
    def sign_up(_argument: kind): ...

    for send in (handle.new, sign_up.start, lambda data: app.client().new("raw", data, after=0)):
        with pytest.raises(TypeError, match=message):
            send(value)
    assert [*app.client().list()] == []


def test_other_dicts_arrive(ritornello_server):
    app = ritornello.sync.App()

    @app.handler("echo")
    def echo(_session, payload: dict):
        return payload

    value = OrderedDict(a=defaultdict(list, b=[1]), c=Counter("dd"), e={}, f=FORM.dict())
    with ritornello_server.run(app):
        assert echo.new(value).result() == value
