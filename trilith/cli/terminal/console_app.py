"""The help, exit codes and --version option that the console scripts share."""

import inspect
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.core import TyperCommand, TyperGroup, TyperOption

from trilith.base.terminal_text import escape_controls

if TYPE_CHECKING:
    from collections.abc import Iterable


class ConsoleCommand(TyperCommand):
    """A command whose help shows no value for flags."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        _hide_flag_types(self.get_params(ctx))
        super().format_help(ctx, formatter)

    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)
        except typer.BadParameter as error:
            # typer prints this message with a console of its own, and it may quote the data.
            error.message = escape_controls(error.message)
            raise


class _ConsoleGroup(TyperGroup):
    """A group of commands whose help shows no value for flags."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        _hide_flag_types(self.get_params(ctx))
        super().format_help(ctx, formatter)


def _hide_flag_types(parameters: Iterable[object]) -> None:
    """Keep typer from printing `<bool>` after each flag, because `--quiet true` is an error."""
    for parameter in parameters:
        if isinstance(parameter, TyperOption) and parameter.is_flag:
            parameter.metavar = ""


def make_console_app(name: str, *, help_text: str, exit_codes: str) -> typer.Typer:
    """Return a typer app without commands. Its help ends with `exit_codes`."""
    app = typer.Typer(
        name=name,
        help=help_text,
        epilog=exit_codes,
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
    )

    def show_version(wanted: bool) -> None:
        if wanted:
            from trilith.versioning import running_build

            build = running_build()
            typer.echo(f"{name} {build.version} (commit {build.commit or 'unknown'})")
            raise typer.Exit

    @app.callback(help=help_text)
    def options(
        version: Annotated[
            bool,
            typer.Option(
                "--version",
                callback=show_version,
                is_eager=True,
                help="Print the version and the commit, then exit.",
            ),
        ] = False,
    ) -> None:
        del version

    return app


# click's marker for a paragraph that must not be rewrapped.
_AS_WRITTEN = "\b\n"


def tidy_help(app: typer.Typer) -> None:
    """Reflow the help of an app and all its subcommands, and hide the types of their flags."""
    app.info.cls = _ConsoleGroup
    for command in app.registered_commands:
        if command.cls is TyperCommand:
            command.cls = ConsoleCommand
        command.help = _reflow_text(command.help or inspect.getdoc(command.callback))
    for info in (app.info, app.registered_callback):
        if info is not None and isinstance(info.help, str):
            info.help = _reflow_text(info.help)
    for group in app.registered_groups:
        if group.typer_instance is not None:
            tidy_help(group.typer_instance)


def _reflow_text(text: str | None) -> str:
    """Join the lines of each paragraph, because typer would keep the source's line breaks."""
    first, *others = inspect.cleandoc(text or "").split("\n\n")
    paragraphs = [" ".join(first.split())]
    for paragraph in others:
        if not paragraph.startswith(_AS_WRITTEN):
            paragraphs.append(" ".join(paragraph.split()))
            continue
        # After the first paragraph, typer strips the indentation of every line but the first.
        is_second_paragraph = len(paragraphs) == 1
        paragraphs.append(paragraph if is_second_paragraph else paragraph.removeprefix(_AS_WRITTEN))
    return "\n\n".join(paragraphs)
