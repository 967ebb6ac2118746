"""Shell completion."""

import click
from click.shell_completion import get_completion_class

from ritornello.cli import output

SHELLS = ("bash", "zsh", "fish")
VARIABLE = "_RITORNELLO_COMPLETE"  # the environment variable that click expects


@click.command()
@click.argument("shell", type=click.Choice(SHELLS))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print a shell completion script.

    \b
    Examples:
      ritornello completion bash > ~/.local/share/bash-completion/completions/ritornello
      ritornello completion fish > ~/.config/fish/completions/ritornello.fish
    """
    completion_class = get_completion_class(shell)
    root = ctx.find_root()
    if completion_class is None:  # impossible, because click supports all `SHELLS`
        raise click.UsageError(f"there is no completion for {shell}")
    output.say(completion_class(root.command, {}, "ritornello", VARIABLE).source())
