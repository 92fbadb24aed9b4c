"""Tables of every command's options, in place of the comment ``<!-- command options -->``."""

from __future__ import annotations

import re
from typing import Any

import typer

from dectool import cli


def section(command: Any, name: str) -> str:
    """Return Markdown with what ``--help`` prints for a command."""
    context = command.context_class(command, info_name=name)
    usage = " ".join([name, *command.collect_usage_pieces(context)])
    lines = [f"### {name}", f"\n```text\n{usage}\n```\n", _escape(command.help), ""]
    lines += ["| option | meaning |", "|---|---|"]
    for option, text in filter(None, (one.get_help_record(context) for one in command.params)):
        option = option.replace("|", r"\|")
        lines.append(f"| `{option}` | {' '.join(_escape(text).split())} |")
    return "\n".join(lines)


def _escape(text: str) -> str:
    """Turn plain text into Markdown; options become code, which keeps their two hyphens."""
    return re.sub(r"--[\w-]*", r"`\g<0>`", re.sub(r"[\\|*<\[$]", r"\\\g<0>", text))


def sections() -> str:
    """Return the sections of ``dectool`` and its commands."""
    main: Any = typer.main.get_command(cli.app)
    commands = {"dectool": main} | {f"dectool {name}": one for name, one in main.commands.items()}
    return "\n\n".join(section(command, name) for name, command in commands.items())


def fill(app: Any, name: str, source: list[str]) -> None:
    """Put the tables into their page."""
    if name == "cli":
        app.env.note_reread()  # the page depends on the code
        source[0] = source[0].replace("<!-- command options -->", sections())


def setup(app: Any) -> dict[str, Any]:
    """Register the extension."""
    app.connect("source-read", fill)
    return {"parallel_read_safe": True}
