"""Decides whether an output agrees with its page, although ids, times and measured figures differ."""

import re

from .pages import Step

MASKS = [
    # Dates, times, ids, sizes and durations.
    (r"\d{4}-\d\d-\d\d([T -][\d:.]+Z?)?", "#"),
    (r"\b[0-9a-f]{8,}\b", "#"),
    (r"\b(block|inode|index|process) [\d:]+", r"\1 #"),
    (r"\b\d[\d.]* ?([KMGT]iB|[BKMGT]|[µm]?s)\b", "#"),
    # Counts that depend on background work or on retries.
    (r"\d+ (records|sessions|inodes|blocks|good|times)\b", r"# \1"),
    # Any metadata server may win an election.
    (r'leader( meta-|":)\d', "leader #"),
    (r"\bfollower\b", "leader"),
]
# Tables hold counters, or `-` if a new leader lacks one. Names, addresses, versions and levels are compared.
COUNTER = r"(?<!\S)(?<!level )(\d+%?|-)(?=[ :]|$)"
# A client logs a warning when a server is slow, as any server may be on a loaded machine.
WARNING = r"(?m)^\d{4}-\S+ +WARN .*\n"


def masked(line: str) -> str:
    for pattern, mask in MASKS:
        line = re.sub(pattern, mask, line)
    is_table_row = "  " in line.strip()
    return re.sub(COUNTER, "#", line) if is_table_row else line


def shown(step: Step, output: str) -> list[str]:
    """The lines of `output` that belong on the page."""
    lines: list[str] = []
    for line in re.sub(WARNING, "", output).rstrip().splitlines():
        if re.search(step.rules.get("only", ""), line):
            lines.append(line.rstrip())
        elif lines[-1:] != ["..."]:
            lines.append("...")
    return lines


def agrees(step: Step, lines: list[str]) -> bool:
    def essence(lines: list[str]) -> list[list[str]]:
        word_count = 1 if "varies" in step.rules else None
        return [masked(line).split()[:word_count] for line in lines if line != "..."]

    return step.is_hidden or essence(lines) == essence(step.output)
