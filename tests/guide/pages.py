"""Reads the commands of a page, and writes their outputs back.

An example is a `console` block. A command follows a prompt that names its machine, as in `host1# ls`, and
a backslash continues it. `each#` stands for host1 to host3, of which the page shows the first. The README's
prompt `$` is this machine. All other lines are output.

Comments before a block say how to treat its last command:

    <!-- until REGEX -->   Repeat the command until its output has a match, and agrees with the page.
                           A command that ends with `&` is started only once.
    <!-- only REGEX -->    Show the lines with a match, and `...` for the others.
    <!-- fails -->         The exit code must not be 0.
    <!-- varies -->        The output is a measurement, so compare only the first word of each line.

Other comments hold commands that the reader does not see, which make sample files or cause a fault:

    <!-- host1# COMMAND -->
    <!-- await host1# COMMAND -->   Repeat the command until it succeeds.
"""

import re
from dataclasses import dataclass, field

PROMPT = re.compile(r"(?:([a-z]+\d?)#|\$) (.*)")


@dataclass
class Step:
    host: str
    command: str
    # The index of the line after the command, where its output begins.
    line: int
    indent: str = ""
    is_hidden: bool = False
    output: list[str] = field(default_factory=list)
    rules: dict[str, str] = field(default_factory=dict)


def steps_of(text: str, unrun: tuple[str, ...] = ()) -> list[Step]:
    """Refuses all blocks but examples and those in the languages `unrun`, so that none is overlooked."""
    steps: list[Step] = []
    rules: dict[str, str] = {}
    lines = enumerate(text.splitlines(), 1)
    for number, line in lines:
        if comment := re.fullmatch(r" *<!-- (await )?(.*) -->", line):
            name, _, value = comment[2].partition(" ")
            if prompt := PROMPT.fullmatch(comment[2]):
                waits = {"until": ""} if comment[1] else {}
                steps.append(Step(prompt[1] or "", prompt[2], number, is_hidden=True, rules=waits))
            elif name in ("until", "only", "fails", "varies"):
                rules[name] = value
            else:
                raise ValueError(f"line {number}: unknown comment")
        elif fence := re.fullmatch(r"( *)```(.*)", line):
            block = []
            for inner_number, inner in lines:
                if inner.strip() == "```":
                    break
                block.append((inner_number, inner.removeprefix(fence[1])))
            if fence[2] == "console":
                steps += steps_of_block(block, fence[1])
                steps[-1].rules = rules
                rules = {}
            elif fence[2] not in unrun:
                raise ValueError(f"line {number}: only `console` blocks are run")
    return steps


def steps_of_block(block: list[tuple[int, str]], indent: str) -> list[Step]:
    steps: list[Step] = []
    for number, line in block:
        if prompt := PROMPT.fullmatch(line):
            steps.append(Step(prompt[1] or "", prompt[2], number, indent))
        elif not steps:
            raise ValueError(f"line {number}: a block must begin with a prompt")
        elif steps[-1].command.endswith("\\"):
            steps[-1].command += "\n" + line
            steps[-1].line = number
        else:
            steps[-1].output.append(line)
    return steps


def rewritten(text: str, outputs: list[tuple[Step, list[str]]]) -> str:
    """`outputs` must be in the order of the page."""
    lines = text.splitlines()
    for step, output in reversed(outputs):
        lines[step.line : step.line + len(step.output)] = [(step.indent + line).rstrip() for line in output]
    return "\n".join(lines) + "\n"
