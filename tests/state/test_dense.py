"""Compares the dense tables with a dict or a list, in random histories."""

from bisect import insort
from random import Random

import pytest

from ritornello_state.containers.blocks import Blocks
from ritornello_state.indexes import fingerprints
from ritornello_state.indexes.due_index import DueIndex
from ritornello_state.indexes.fingerprints import Fingerprints
from ritornello_state.indexes.timetable import Timetable
from ritornello_state.limits import COUNTER_MAX
from ritornello_state.records import HELD_MS, ID_BITS, ID_MASK
from tests.support.profiles import SEED

IDS = [*range(40), *range(COUNTER_MAX - 20, COUNTER_MAX + 1)]


def test_blocks_are_like_a_dict():
    random, blocks, model = Random(SEED), Blocks(), {}

    def new_value():
        return random.randbytes(random.choice([1, 2, 255, 256, 4000]))

    for _ in range(600):
        earlier_items, earlier_model = blocks.items(), dict(model)
        value_id, choice = random.choice(IDS), random.random()
        if choice < 0.3:
            model[value_id] = new_value()
            blocks.put(value_id, model[value_id])
        elif choice < 0.95:
            assert blocks.pop(value_id) == model.pop(value_id, None)
        else:
            added = {new_id: new_value() for new_id in random.sample(IDS, 9) if new_id not in model}
            assert blocks.add_all(list(added), list(added.values())) is None
            model |= added

        asked = random.choice(IDS)
        assert (blocks.get(asked), asked in blocks) == (model.get(asked), asked in model)
        assert (blocks.size, dict(earlier_items)) == (len(model), earlier_model)

    assert blocks.add_all([min(model)], [b"again"]) == min(model)
    assert {value_id: blocks.pop(value_id) for value_id in model} == model
    assert blocks.parts == [{}]


def test_a_removed_value_is_gone_from_the_block_of_its_neighbours():
    blocks = Blocks()
    blocks.add_all([1, 2, 3], [b"left", b"secret", b"right"])
    blocks.pop(2)
    (block,) = blocks.parts[0].values()
    assert block.endswith(b"leftright")
    assert b"secret" not in block


@pytest.mark.parametrize("mask", [0, 0x10003, fingerprints.FINGERPRINT_MASK])
def test_fingerprints_name_each_session_that_has_the_key(mask, monkeypatch):
    monkeypatch.setattr(fingerprints, "FINGERPRINT_MASK", mask)
    random, index, model = Random(SEED), Fingerprints(), {}
    for _ in range(600):
        session_id = random.choice(IDS)
        if session_id in model:
            target = model.pop(session_id)
            index.remove(*target, session_id)
            with pytest.raises(LookupError):
                index.remove(*target, session_id)
        else:
            target = model[session_id] = random.randrange(2), b"%d" % random.randrange(30)
            index.add(*target, session_id)

        holders = {other for other in model if model[other] == target or not mask}
        assert holders <= set(index.candidates(*target)) <= model.keys()

    loaded = Fingerprints()
    for session_id, target in model.items():
        loaded.append(*target, session_id)
    twins = [twin for number in loaded.buckets for twin in loaded.sort(number)]
    assert loaded.buckets == index.buckets
    assert sorted(twins) == sorted(
        session_id for session_id in model if index.candidates(*model[session_id])[0] != session_id
    )

    for session_id, target in model.items():
        index.remove(*target, session_id)
    assert not index.buckets


@pytest.mark.parametrize("times", [[5], [0, 1, HELD_MS], range(10_000)])
def test_a_timetable_is_like_a_sorted_list(times):
    random, timetable, model = Random(SEED), Timetable(), []
    for _ in range(6):
        added = [random.choice(times) << ID_BITS | random.getrandbits(49) for _ in range(1500)]
        for place in random.choice([added, sorted(added), sorted(added, reverse=True)]):
            timetable.add(place)
            insort(model, place)

        for _ in range(random.randrange(1400)):
            timetable.remove(model.pop(random.randrange(len(model))))
            assert timetable.first() == model[0]
        for missing in (model[0] + 1, model[-1] + 1):
            with pytest.raises(LookupError):
                timetable.remove(missing)

        bound = random.choice(model) | random.choice([0, ID_MASK])
        count = random.choice([0, 1, 600, 5000])
        expected = [place for place in model if place <= bound][:count]
        assert timetable.pop_until(bound, count) == expected
        del model[: len(expected)]
        assert all(len(part.ids) <= 1024 for part in timetable.parts)

    assert timetable.pop_until(HELD_MS << ID_BITS | ID_MASK, len(model) + 1) == model
    assert (timetable.first(), timetable.parts) == (None, [])


@pytest.mark.parametrize("results_share", [0, 0.02, 0.5, 1])
def test_open_sessions_and_results_fall_due_in_one_order(results_share):
    random, sleeping = Random(SEED), DueIndex()
    model = [random.randrange(50) << ID_BITS | session_id for session_id in range(1, 3000)]
    for place in model:
        (sleeping.results if random.random() < results_share else sleeping.open).add(place)

    model.sort()
    while model:
        assert sleeping.first() == model[0]
        bound = random.choice(model[:100]) - random.randrange(2)
        count = random.choice([0, 1, 7, 5000])
        expected = [place for place in model[:count] if place <= bound]
        assert sleeping.pop_until(bound, count) == expected
        del model[: len(expected)]
    assert (sleeping.first(), sleeping.parts) == (None, [])
