"""Tables in Markdown, to paste into docs/performance.md."""

import re

Table = list[dict[str, str]]  # each row has its cells by column heading


def row(*cells: object) -> str:
    return f"| {' | '.join(map(str, cells))} |"


def head(*cells: str) -> str:
    return f"\n{row(*cells)}\n{row(*('---' for _ in cells))}"


def read_tables(text: str) -> list[Table]:
    """The tables in a benchmark's output."""
    tables = []
    for block in re.findall(r"(?:^\|.*\n?)+", text, re.MULTILINE):
        headings, _rule, *rows = (
            [cell.strip() for cell in line.split("|")[1:-1]] for line in block.splitlines()
        )
        tables.append([dict(zip(headings, cells, strict=True)) for cells in rows])
    return tables
