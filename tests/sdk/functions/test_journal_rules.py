"""What `Journal` concludes from records, without a server."""

import pytest
from msgspec import Raw

from ritornello.functions.core.journal import Diverged, Journal
from ritornello.functions.values.arguments import UNKNOWN
from ritornello.runs.records import Record, Trouble, encoded


def journal_of(*records):
    return Journal([b'{"function":"ship"}', *(encoded(one, 0, "") for one in records)])


def pay(n=None, **fields):
    return Record(n, step="pay", **fields)


def test_steps_are_operations_and_notes_are_not():
    assert journal_of(pay(1)).has_operations
    assert journal_of(pay(name="rent")).has_operations
    assert Journal([b'{"function":"ship","restarted":true}']).has_operations
    assert not journal_of(Record(0, begun="pay")).has_operations


def test_the_results_of_a_function_leave_out_its_steps_without_one():
    journal = journal_of(pay(1, value=Raw(b"7")), pay(2, cancelled=5))
    assert journal.results_of("pay") == [Raw(b"7")]
    assert journal.results_of("pack") == []


def test_notes_for_people_count_across_attempts():
    assert journal_of(Record(0, begun="pay"), Record(0, line="shop.py:1"), Record(0)).reports == 2


@pytest.mark.parametrize(("was", "now"), [({"0": UNKNOWN}, 7), ({"0": 7}, UNKNOWN), ({}, 7)])
def test_an_argument_without_a_checksum_fits_any_value(was, now):
    assert journal_of(pay(1, args=was)).find(pay(1, args={"0": now})) is not None


def test_a_call_without_an_exact_checksum_is_not_taken_for_another_step():
    assert journal_of(pay(1, exact=7), pay(2)).find(pay(1)).record.n == 1


def test_a_step_must_use_a_cluster_with_one_of_its_earlier_addresses():
    assert journal_of(pay(1, cluster="a:1,b:1")).find(pay(1, cluster="b:1,c:1"))
    with pytest.raises(Diverged, match="must use the same cluster"):
        journal_of(pay(1, cluster="a:1")).find(pay(1, cluster="b:1"))


def test_a_step_that_raised_cancelled_leaves_its_number_to_the_next_call():
    assert journal_of(pay(1), pay(2, times=2, cancelled="run")).number(pay(3)) == 2


def test_a_newly_named_step_gets_the_record_with_exactly_its_arguments():
    journal = journal_of(pay(1, exact=7), pay(2, exact=8))
    assert journal.adopt(pay(name="rent", exact=8)).record.n == 2
    journal = journal_of(pay(1, args={"0": UNKNOWN}), pay(2, args={"0": 8}))
    assert journal.adopt(pay(name="rent", args={"0": 8})).record.n == 2


def test_a_newly_named_step_with_other_values_gets_a_record_only_if_no_other_may_fit():
    asked = pay(name="rent", exact=9)
    assert journal_of(pay(1, exact=7)).adopt(asked) is None
    assert journal_of(pay(1, exact=7)).adopt(asked, everywhere=True).record.n == 1
    with pytest.raises(Diverged, match="may or may not be"):
        journal_of(pay(1, exact=7), pay(2, exact=8)).adopt(asked, everywhere=True)


def test_a_step_whose_record_went_to_a_name_is_not_repeated_without_it():
    journal = journal_of(pay(1))
    journal.adopt(pay(name="rent"))
    assert journal.has_doubts  # or a step that is alone begins without `check`
    with pytest.raises(Diverged, match="pay is called with and without a name"):
        journal.check(pay(1))


def test_other_amounts_are_noticed_after_a_rewind():
    journal = journal_of(pay(1, amounts=7), Record(rewind=0))
    assert journal.has_other_amounts(pay(1, amounts=8))
    assert not journal.has_other_amounts(pay(1, amounts=7))
    assert not journal.has_other_amounts(pay(2, amounts=8, times=2))


@pytest.mark.parametrize(
    ("checksums", "variant", "is_doubtful"),
    [((7, 8), 0, False), ((7, 6), 0, False), ((5, 8), 0, True), ((5, 6), 1, False)],
)
def test_only_other_values_are_a_new_variant_after_a_rewind(checksums, variant, is_doubtful):
    journal = journal_of(pay(1, variant=(7, 8, 0)), Record(rewind=0))
    assert journal.variant_of(pay(1), checksums) == (variant, is_doubtful)
    assert journal_of(pay(1, variant=(7, 8, 0))).variant_of(pay(1), checksums) == (0, False)


def test_a_named_step_is_no_longer_ahead_once_it_is_called():
    journal = journal_of(pay(name="rent"))
    assert journal.has_named_after(0)
    assert journal.find(pay(name="rent")) is journal.find(pay(name="rent"))
    assert not journal.has_named_after(0)


def test_a_name_keeps_the_record_that_it_got_in_an_earlier_attempt():
    journal = journal_of(pay(1), pay(2), Record(0, name="rent", of=2))
    assert journal.adopt(Record(step="pack", name="rent")) is None
    assert journal.adopt(pay(name="rent")).record.n == 2


@pytest.mark.parametrize("now", [Record(1, receive="paid"), Record(1, sleep=0)], ids=str)
def test_another_wait_in_the_place_of_a_recorded_one_is_changed_code(now):
    with pytest.raises(Diverged, match="was the message sent, and is now"):
        journal_of(Record(1, wait="sent")).find(now)


def test_a_step_is_failing_until_it_has_ended():
    note = Record(0, trouble=Trouble("KeyError", "", "pay"))
    assert journal_of(note, Record(1, step="pack")).failing == "pay"
    assert journal_of(note, pay(1)).failing == ""


def test_a_released_number_goes_to_the_next_call():
    journal = journal_of()
    journal.release(pay(1, times=journal.number(pay(1))))
    assert journal.number(pay(2)) == 1


def test_a_sleep_that_raised_cancelled_is_over():
    assert journal_of(Record(1, sleep=5, cancelled="run")).find(Record(1, sleep=0)).is_over


def test_what_keys_and_places_depend_on_outlasts_later_records():
    journal = Journal([b'{"function":"ship","anew":"a"}', b'{"n":0,"wait_for":"task"}', b'{"n":0}'])
    assert (journal.anew, journal.wait_for) == ("a", "task")
