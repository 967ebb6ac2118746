"""Generates valid values for each setting."""

from pathlib import Path
from typing import Any

from hypothesis import strategies as st

from ritornello_api.settings import TABLE
from ritornello_api.settings.table import Kind, Setting
from ritornello_cluster import Address

LABELS = st.from_regex(r"[a-z0-9_]([a-z0-9_-]{0,8}[a-z0-9_])?", fullmatch=True)
NAMES = st.lists(LABELS, min_size=1, max_size=4).map(".".join).filter(lambda name: name > ":")
HOSTS = st.one_of(NAMES, st.ip_addresses().map(str))
PORTS = st.integers(1, 65_535)
ADDRESSES = st.builds(Address, HOSTS, PORTS)
IDS = st.from_regex(r"[A-Za-z0-9._-]{1,12}", fullmatch=True)
PEERS = st.lists(
    st.tuples(IDS, ADDRESSES), max_size=5, unique_by=(lambda one: one[0], lambda one: one[1])
).map(dict)
PATHS = (
    st.text(st.characters(codec="utf-8", exclude_characters="\0"), min_size=1, max_size=30)
    .map(Path)
    .filter(lambda path: path.parts[:1] != ("~",))  # that is read as the home directory
)


def values_of(setting: Setting) -> st.SearchStrategy[Any]:
    match setting.kind:
        case Kind.INTEGER:
            assert setting.minimum is not None
            assert setting.maximum is not None
            step = setting.multiple_of
            return st.integers(-(-setting.minimum // step), setting.maximum // step).map(
                lambda count: count * step
            )
        case Kind.BOOLEAN:
            return st.booleans()
        case Kind.CHOICE:
            return st.sampled_from(setting.choices)
        case Kind.ADDRESS:
            several = st.lists(ADDRESSES, min_size=2, max_size=3, unique=True).map(tuple)
            return ADDRESSES | several
        case Kind.PEERS:
            return PEERS
        case Kind.PATH:
            return PATHS if setting.default is not None else st.none() | PATHS
        case Kind.TEXT:
            assert setting.form is not None
            return st.from_regex(setting.form.pattern, fullmatch=True)
        case Kind.TEXTS:
            assert setting.form is not None
            one = st.from_regex(setting.form.pattern, fullmatch=True)
            return st.lists(one, unique=True, max_size=3).map(tuple)


SETTINGS_WITH_VALUES = st.sampled_from(TABLE).flatmap(
    lambda setting: st.tuples(st.just(setting), values_of(setting))
)
