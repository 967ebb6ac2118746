"""What a step does to its directory, its streams or its event loop costs only its own attempt."""

import pytest

from tests.sdk.cli.rough_steps import both, ended, write

pytestmark = pytest.mark.live

CHECK = "[os.stat('shop.py'), sys.stdin.read(), os.write(1, b'.'), sys.stderr.write('.')][1]"


@both
def test_the_next_run_finds_all_as_it_was(program, client, kind):
    deeds = {
        "os.chdir('/')": "done",
        "os.mkdir('gone') or os.chdir('gone') or os.rmdir('../gone')": "done",
        "sys.stdout.close()": "done",
        "sys.stderr.close()": "done",
        "os.close(1)": "done",
        "exit(3)": "parked",  # also closes stdin
    }
    if kind == "loop":
        deeds["asyncio.gather(asyncio.to_thread(sys.exit, 3))"] = "parked"
    write(program, kind, CHECK, *deeds)
    with program.run("--concurrency", 1) as process:
        for number, (deed, phase) in enumerate(deeds.items(), 1):
            assert ended(client, program.start(f"deed-{number}", number)).phase == phase, deed
            assert ended(client, program.start(f"check-{number}", 0)).phase == "done", deed
        process.terminate()
        assert process.wait() == 0
