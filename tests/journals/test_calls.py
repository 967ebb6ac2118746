"""The text of a call, and the search in it."""

import json
from itertools import product
from unicodedata import normalize

import pytest

from ritornello.runs.calls import Argument, call_text
from ritornello.runs.records import call_of

UUID = "f47ac10b-58cc-4372-a567-0e02b2c3d479"


@pytest.mark.parametrize(
    ("typed", "same", "others"),
    [
        ("541", [541, "541", " 541\n", {"541": 0}, [[{"a": [541]}]]], [5410, -541, "0541", "x541"]),
        (" 541\t", [541], [541.5]),
        ("0541", [541, "0541"], ["541", "00541"]),
        ("0", [0], [False, None, 10]),
        ("-7", [-7], [7]),
        ("19.99", [19.99, "19.99"], [19]),
        ("19.90", [19.9, "19.90"], [19.09, 199]),
        ("1250", [1250.0], [125, 125.0, 1250.5]),
        ("1250.00", [1250, 1250.0, "1250.00"], [125, 125000]),
        ("0.0", [0, 0.0], [0.5]),
        ("0.000001", [0.000001, "0.000001"], [0.00001, 1e-16, 1, "1e-06"]),
        ("1.5E-7", [1.5e-7, "1.5E-7"], [1.5, -1.5e-7]),
        ("10000000000000000", [1e16, 10**16], [1e17]),
        ("1e3", [1000, 1000.0, "1e3"], [1, "1000"]),
        ("+.5", [0.5, "+.5"], [5, -0.5]),
        ("-07.", [-7], [7]),
        ("0", [-0.0], []),
        ("12e34567", ["12e34567"], [12]),
        (str(2**80), [2**80], [2**80 + 1]),
        ("Köln", ["Köln", "Ko\u0308ln"], ["Koln", "köln", "Köln 1"]),
        ("Ko\u0308ln", ["Köln", "Ko\u0308ln"], ["Koln"]),
        ("Việt", ["Vi\u00ea\u0323t", normalize("NFD", "Việt")], ["Viêt"]),
        ("서울", ["서울", normalize("NFD", "서울")], ["서"]),
        ("東京", ["東京"], ["東京都"]),
        (UUID.upper(), [UUID, UUID.upper()], [UUID[:-1]]),
        (UUID, [UUID.upper(), UUID.title()], []),
        ("o'neil \"%\\", ["o'neil \"%\\"], ["o'neil"]),
    ],
)
def test_an_argument_is_found_as_people_type_it(typed, same, others):
    for wanted, values in (("found", same), ("absent", others)):
        for value, escapes in product(values, (False, True)):
            call = json.dumps({"function": "f", "kwargs": {"x": value}}, ensure_ascii=escapes)
            assert Argument(typed).look_in(call.encode()) == wanted, call


@pytest.mark.parametrize(
    ("typed", "spellings"),
    [
        ("15000000", "1.5e7 1.5E+7 1.50E7 15e6 15E6 0.15e8 150e5"),
        ("1000", "1e3 1E+03 1.0e3 10e2 0.1e4 10000e-1 1e0003"),
        ("-0.25", "-25e-2 -2.5E-1 -2.50e-1"),
        ("0", "0e0 -0.0E5"),
    ],
)
def test_a_number_is_found_as_other_languages_write_it(typed, spellings):
    argument = Argument(typed)
    for stored, args in product(spellings.split(), ("[%s]", "[%s,0]", "[ %s\n]", '[{"a":%s}]')):
        call = f'{{"function":"f","args":{args % stored}}}'.encode()
        assert argument.look_in(call) == "found", call
        assert any(clue in call for clue in argument.clues)  # the history reads no other calls


def test_a_round_number_does_not_make_a_search_read_each_call():
    call = b'{"function":"f","args":["f41e10b-58cc","2027-01-01T10:20:31.012Z"]}'
    assert not Argument("1000").may_be_in(call)


def test_no_data_makes_a_search_fail():
    # The history would take an error for damage, and discard its file.
    for args in (b"[" * 900 + b"7" + b"]" * 900, b"[" * 9000 + b"7", b"[7" + b"0" * 9000 + b"]"):
        assert Argument("7").look_in(b'{"function":"tasks.a","args":%s}' % args)
    for chunk in (b"", b"7", b"\xff7", b'{"function":"f","args":["\\ud800",1e7777]}'):
        assert Argument("7\ud800").look_in(chunk) == "absent"


@pytest.mark.parametrize(
    ("args", "text"),
    [
        ('[\n 1.10,\n {"a":\n[2]}]', 'f(1.10, {"a": [2]})'),
        (r'["K\u00f6ln\n\u001b\u202e", "\\u00f6"]', r'f("Köln\n\u001b�", "\\u00f6")'),
        (f'["{"x" * 300}"]', f'f("{"x" * 199}…)'),
        ('[{"task":"a.b","args":[],"kwargs":{}}]', 'f({"task": "a.b", "args": [], "kwargs": {}})'),
    ],
    ids=["spaces", "escapes", "long", "no task"],
)
def test_a_call_is_shown_in_one_short_line(args, text):
    assert call_text(call_of(f'{{"function":"f","args":{args}}}'.encode())) == text
