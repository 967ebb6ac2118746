"""`manage.py ritornello`: the commands of `ritornello` that need the project's app."""

import os
import sys
from argparse import REMAINDER, ArgumentParser
from copy import copy
from functools import partial
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError

from ritornello.django.conf import MODULE, project_app

_APP = "ritornello.django.worker"
_COMMANDS = ("run", "check")
_FLAGS = ("--skip-checks", "--traceback", "--no-color", "--force-color")


class Command(BaseCommand):
    help = "Run a worker for the project, or check that open runs are compatible with its code."

    def run_from_argv(self, argv: list[str]) -> None:
        """Take Django's options from any place. The others are those of `ritornello`."""
        parser = ArgumentParser(add_help=False, allow_abbrev=False)
        for option in ("--settings", "--pythonpath", "--verbosity", "-v"):
            parser.add_argument(option)  # `manage.py` has read the first two
        for flag in _FLAGS:
            parser.add_argument(flag, action="append_const", const=flag, dest="flags", default=[])
        django_options, others = parser.parse_known_args(argv[2:])
        super().run_from_argv([*argv[:2], *django_options.flags, "--", *others])

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("words", nargs=REMAINDER, help="run or check, with their options")

    def handle(self, *_: str, words: list[str], **__: object) -> None:
        words = words[1:] if words[:1] == ["--"] else words
        group = _group(self.help)
        if not project_app()._parts.work:
            raise CommandError(
                f"the project has no functions. Define them with @app.function in {MODULE}.py of "
                'an installed app, or name their modules in RITORNELLO["IMPORTS"]. The same holds '
                "for @app.handler"
            )
        if "--reload" in words and "run" in words and "--help" not in words:
            _leave_manage_py(words)
        group.main(words, prog_name="manage.py ritornello")


def _group(text: str) -> Any:  # noqa: ANN401 - click may be missing
    """The command `ritornello`, with the app filled in."""
    try:
        import click  # noqa: PLC0415 - it may fail

        from ritornello.cli import main  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise CommandError(f"{error}: run pip install 'ritornello[django]'") from error

    class Group(main.Command):
        def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002 - click's
            return list(_COMMANDS)

        def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
            command = copy(super().get_command(ctx, cmd_name))
            if command is None or command.callback is None or cmd_name not in _COMMANDS:
                if cmd_name in main.COMMANDS:
                    ctx.fail(f"use `ritornello {cmd_name}`, without manage.py")
                return None
            command.params = [param for param in command.params if param.name != "name"]
            command.callback = partial(command.callback, name=_APP)
            command.help = (command.help or "").partition("\n")[0]
            return command

    whole = main.ritornello
    return Group(
        callback=whole.callback,
        params=whole.params,
        context_settings=whole.context_settings,
        help=text,
    )


def _leave_manage_py(words: list[str]) -> None:
    """Go on as `ritornello run`. After a bad edit, `manage.py` would end instead of waiting."""
    if settings.SETTINGS_MODULE and sys.platform != "win32":
        variables = {
            "DJANGO_SETTINGS_MODULE": settings.SETTINGS_MODULE,
            "PYTHONPATH": os.pathsep.join(sys.path),
        }
        command = [sys.executable, "-m", "ritornello", *words, _APP]
        sys.stdout.flush()
        os.execve(sys.executable, command, {**os.environ, **variables})  # noqa: S606 - our own command
