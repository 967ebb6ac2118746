"""The command `ritornello` and its options. The command's help lists the exit statuses."""

import logging
import sys
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn

import click
from click.core import ParameterSource

from ritornello import errors
from ritornello.cli import INTERRUPTED, UNAVAILABLE, contexts, output
from ritornello.cli.global_options import GlobalOptions, Seconds
from ritornello.transport.nodes import folder_url

STATUSES: tuple[tuple[type[BaseException], int], ...] = (
    (errors.SessionNotFound, 3),
    (errors.LeaseLost, 4),
    (errors.WrongPhase, 4),
    (errors.RevisionMismatch, 4),
    (errors.KeyConflict, 4),
    (errors.TxnAborted, 4),
    (errors.MembersError, 4),
    (errors.DeadlineExceeded, UNAVAILABLE),
    (errors.NotConnected, UNAVAILABLE),
    (errors.Unauthenticated, 6),
    (errors.Forbidden, 6),
    (errors.BadRequest, 2),
    (errors.RitornelloError, 1),
    (OSError, 1),
    (ValueError, 2),
)

_ACCESS_ADVICE = " (pass --token-file, or set RITORNELLO_TOKEN; an App with a URL needs token=)"

# Each command is in the module `commands.NAME`, which is imported on first use.
COMMANDS = (
    "status",
    "themes",
    "transfer",
    "members",
    "sessions",
    "functions",
    "runs",
    "messages",
    "new",
    "run",
    "check",
    "tail",
    "top",
    "console",
    "work",
    "bench",
    "demo",
    "context",
    "completion",
)


class Command(click.Group):
    """Turns an error into one line and an exit status."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002 - click's signature
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        if cmd_name not in COMMANDS:
            return None
        module = import_module(f"ritornello.cli.commands.{cmd_name}")
        command: click.Command = getattr(module, cmd_name)
        return command

    def invoke(self, ctx: click.Context) -> Any:  # noqa: ANN401 - click's
        """Run the command. A reader that closes the pipe, such as `head`, is not an error."""
        try:
            return super().invoke(ctx)
        except BrokenPipeError:
            output.discard_output()
            return 0

    def main(self, *args: Any, **kwargs: Any) -> NoReturn:  # noqa: ANN401 - click's
        kwargs["standalone_mode"] = False
        # On Windows, click would replace `*`, `~` and variables, even in the data of a session.
        kwargs["windows_expand_args"] = False

        try:
            sys.exit(super().main(*args, **kwargs) or 0)
        except click.ClickException as error:
            self._explain_misplaced_option(error).show(sys.stderr)
            sys.exit(error.exit_code)
        except KeyboardInterrupt, click.Abort:
            sys.exit(INTERRUPTED)
        except tuple(kind for kind, _ in STATUSES) as error:
            output.discard_output()
            advice = _ACCESS_ADVICE if isinstance(error, errors.Unauthenticated) else ""
            sys.stderr.write(f"ritornello: {output.plain(error)}{advice}\n")
            sys.exit(next(status for kind, status in STATUSES if isinstance(error, kind)))

    def _explain_misplaced_option(self, error: click.ClickException) -> click.ClickException:
        """Explain the error if an option comes after the command, but belongs before it."""
        if not isinstance(error, click.NoSuchOption):
            return error
        name = error.option_name
        if not any(name in option.opts for option in self.params):
            return error
        return click.UsageError(
            f"{name} must be before the command: ritornello {name} ...", error.ctx
        )


@click.group(
    cls=Command, context_settings={"help_option_names": ["-h", "--help"], "show_default": True}
)
@click.option(
    "--url",
    "urls",
    multiple=True,
    envvar="RITORNELLO_URL",
    help="Node URLs, separated by commas. [env: RITORNELLO_URL]",
)
@click.option(
    "--folder",
    type=click.Path(file_okay=False),
    help="Local mode: the folder of `App(folder=...)`.",
)
@click.option("-c", "--context", help="A saved cluster: see `ritornello context`.")
@click.option(
    "--token-file",
    type=click.Path(dir_okay=False),
    help="A file that contains a token. Alternatively, set RITORNELLO_TOKEN to the token.",
)
@click.option(
    "--ca-file",
    type=click.Path(dir_okay=False),
    help="CA certificates to trust instead of the system's. [env: RITORNELLO_CA_FILE]",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=Seconds(min=0, min_open=True),
    default=10.0,
    help="Timeout for each call, including retries.",
)
@click.option("--json", "is_json", is_flag=True, help="Print JSON, one object per line.")
@click.version_option(package_name="ritornello", prog_name="ritornello")
@click.pass_context
def ritornello(ctx: click.Context, /, urls: tuple[str, ...], **options: Any) -> None:  # noqa: ANN401 - click's
    """Manage a Ritornello cluster, its sessions (durable jobs) and its workers.

    \b
    Examples:
      ritornello status
      ritornello new ship --key order-1 --data 'ship it'
      ritornello sessions list ship --phase parked
      ritornello --json tail --theme ship
      ritornello run shop:app
      ritornello runs list --failed --since 1d
      ritornello runs show ship/order-1
      ritornello check shop:app
      ritornello work ship -- ./deliver.sh
      ritornello bench --sessions 64
      ritornello demo

    \b
    Exit status:
      0    success
      1    rejected by the cluster, an internal error, a run ended without
           a result, or `check` found a run that cannot continue
      2    invalid arguments, or an invalid contexts file
      3    no such session, run or function
      4    conflict: key in use, wrong phase or revision, lease lost,
           or a rejected membership change
      5    no node responded in time, or `status` found no leader
      6    unknown token, or missing permission
      130  interrupted; `run` and `work`: before all work had finished
      141  `work` stopped because its output pipe was closed
    """
    is_from_variable = ctx.get_parameter_source("urls") is ParameterSource.ENVIRONMENT
    if options["context"] is not None and is_from_variable:
        urls = ()  # -c wins over RITORNELLO_URL

    if (folder := options.pop("folder")) is not None:
        cluster_options = [options[name] for name in ("context", "token_file", "ca_file")]
        urls = (folder_url(folder, *cluster_options, *(() if is_from_variable else urls)),)
        _note_if_new(folder)
    logging.getLogger("ritornello.folder").addHandler(logging.NullHandler())  # only workers log

    nodes = tuple(part for url in urls for part in url.split(",") if part)
    if urls and not nodes:
        # An empty --url may come from an empty shell variable. Refuse it, because the default
        # cluster could be the wrong one.
        raise click.UsageError("--url is empty; name a node, such as http://127.0.0.1:7601")

    has_url_option = urls and not is_from_variable
    is_explicit = bool(folder or options["context"] or has_url_option)
    ctx.obj = GlobalOptions(nodes, path=contexts.default_path(), is_explicit=is_explicit, **options)


def _note_if_new(folder: str) -> None:
    """Warn if a folder has no runs. That is no error, because a script may be preparing it."""
    path = Path(folder).expanduser()
    if not path.exists():
        output.note(f"ritornello: the folder {folder!r} is new, so it has no runs yet")
    elif not any(path.glob("journal/segment-*")) and not any(path.glob("state.db")):
        output.note(
            f"ritornello: the folder {folder!r} has no runs, so a new server puts its files there. "
            "For existing runs, name the folder of `App(folder=...)`"
        )
