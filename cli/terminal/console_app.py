"""What our console scripts have in common: help, exit codes and version."""

import inspect
from typing import Annotated

import typer


def console_app(name: str, *, help_text: str, exit_codes: str) -> typer.Typer:
    """The app of a command, which commands are to be added to. exit_codes: what help ends with."""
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
            from trilith.versioning import running

            build = running()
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
                help="Print the version and its commit.",
            ),
        ] = False,
    ) -> None:
        del version

    return app


# What click calls a paragraph whose lines stay.
_AS_WRITTEN = "\b\n"


def reflow(app: typer.Typer) -> None:
    """Join the lines of all paragraphs, which typer would break where the source does."""
    for command in app.registered_commands:
        command.help = _reflowed(command.help or inspect.getdoc(command.callback))
    for info in (app.info, app.registered_callback):
        if info is not None and isinstance(info.help, str):
            info.help = _reflowed(info.help)
    for group in app.registered_groups:
        if group.typer_instance is not None:
            reflow(group.typer_instance)


def _reflowed(text: str | None) -> str:
    first, *others = inspect.cleandoc(text or "").split("\n\n")
    found = [" ".join(first.split())]
    for paragraph in others:
        if not paragraph.startswith(_AS_WRITTEN):
            found.append(" ".join(paragraph.split()))
            continue
        # typer cuts the indent off all lines but the first of what follows the first paragraph.
        found.append(paragraph if len(found) == 1 else paragraph.removeprefix(_AS_WRITTEN))
    return "\n\n".join(found)
