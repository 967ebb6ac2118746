from ritornello_state import FIELDS, records
from ritornello_state.loading.corruption import damaged


def test_damage_names_the_kind_of_each_record() -> None:
    for kind in FIELDS:
        word = str(damaged(kind, 7, "duplicate")).removesuffix(" 7: duplicate")
        assert getattr(records, word.upper()) == kind
