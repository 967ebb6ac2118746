from ritornello_api.node.views import view_of
from ritornello_state import Limits
from ritornello_state import operations as op
from tests.state.driver import Driver, machine_at


def test_a_session_is_held_back_until_its_theme_has_adopted_settings_for_groups():
    driver = Driver(machine_at(limits=Limits(tick_page=1)))
    driver.results(*[op.New(7, repeat_after_ms=0, group=group) for group in ("ann", "bob")])
    driver.succeed(op.SetPolicy(7, (("take_turns", 1),)))

    while driver.machine.is_behind_time:
        assert view_of(driver.machine.session(1)).held_back == "group"
        driver.advance(1)
    assert driver.machine.now_ms == 2
    assert not view_of(driver.machine.session(1)).held_back
