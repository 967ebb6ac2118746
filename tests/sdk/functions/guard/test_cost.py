"""The guard's work grows with the length of a function, not with its square."""

import sys

import pytest

from ritornello.functions.execution.guard.variables import variables_in

STEPS = {
    "plain": "    result_{0} = await step({0})\n",
    "loop": "    for item in range(1):\n        result_{0} = await step(item)\n",
    # The way to the end leads through each handler.
    "fallback": "    try:\n        return await step({0})\n"
    "    except OSError:\n        result_{0} = 0\n",
}


def lines_executed(folder, text, steps):
    """Count the lines of Python that it takes to look at each step of a new function."""
    body = "".join(map(text.format, range(steps)))
    results = ", ".join(f"result_{number}" for number in range(steps))
    source = f"async def ship():\n{body}    return {results}\n"
    file = folder / f"ship_{steps}.py"
    file.write_text(source)
    lines = 0

    def count(_frame, event, _argument):
        nonlocal lines
        lines += event == "line"
        return count

    async def step(_):
        tracer = sys.gettrace()
        sys.settrace(count)
        try:
            variables_in([sys._getframe(1)], __name__)
        finally:
            sys.settrace(tracer)
        if "except" in text:
            raise OSError

    names = {"step": step, "__name__": __name__}
    exec(compile(source, file, "exec"), names)  # noqa: S102
    with pytest.raises(StopIteration):
        names["ship"]().send(None)
    return lines


@pytest.mark.slow
@pytest.mark.parametrize("kind", STEPS)
def test_four_times_the_steps_cost_about_four_times_the_work(tmp_path, kind):
    short, long = (lines_executed(tmp_path, STEPS[kind], steps) for steps in (8, 32))
    assert 3 * short < long < 5 * short
