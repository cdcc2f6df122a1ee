"""The tables in Markdown. A figure of POHMELFS that misses its aim is bold."""

from collections.abc import Iterable, Iterator, Sequence

from .calls import NAMES
from .trials import Latency, Outcome

OURS, PEER = "POHMELFS", "GlusterFS"
ALONE = "nothing"
MEDIAN_MORE_MS, P99_MORE_MS = 100, 500
RATE_AIM, SHARE_AIM = 0.7, 0.4

Key = tuple[str, str]
"""The name of a row, and that of a system."""


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in (head, *rows)]
    return "\n".join([lines[0], "|---" * len(head) + "|", *lines[1:]])


def _marked(figure: str, system: str, is_met: bool) -> str:
    return f"**{figure}**" if system == OURS and not is_met else figure


def _aim(alone: Latency) -> Latency:
    return Latency(alone.count, 2 * alone.median + MEDIAN_MORE_MS, 2 * alone.p99 + P99_MORE_MS)


def _cell(system: str, found: Latency | None, aim: Latency | None) -> str:
    if not found:
        return "no sample"
    median = _marked(f"{found.median:.0f}", system, not aim or found.median <= aim.median)
    p99 = _marked(f"{found.p99:.0f}", system, not aim or found.p99 <= aim.p99)
    return f"{median} / {p99}"


def _call_rows(outcomes: dict[Key, Outcome]) -> Iterator[Sequence[str]]:
    alone = outcomes.get((ALONE, OURS), Outcome({}))
    aims = {name: _aim(latency) for name, latency in alone.latencies.items()}
    if aims:
        yield ("*the aim*", OURS, *(_cell(OURS, aims[name], None) for name in NAMES), "", "", str(RATE_AIM))
    for (row, system), outcome in outcomes.items():
        found = outcome.latencies
        cells = [_cell(system, found.get(name), aims.get(name)) for name in NAMES]
        count = min(found[name].count if name in found else 0 for name in NAMES)
        alone_rate = ratio = ""
        if rates := outcome.rates:
            alone_rate = f"{rates.alone:.1f} {rates.unit}"
            kept = rates.beside / rates.alone
            ratio = _marked(f"{kept:.2f}", system, kept >= RATE_AIM)
        yield (row, system, *cells, str(count), alone_rate, ratio)


def of_calls(outcomes: dict[Key, Outcome]) -> str:
    head = ("beside", "system", *NAMES, "samples", "load alone", "load beside the calls")
    return (
        "Calls show the median and the 99th percentile in ms. The aim of each is twice its value alone, "
        f"plus {MEDIAN_MORE_MS} and {P99_MORE_MS} ms.\n\n{_table(head, _call_rows(outcomes))}"
    )


def of_shares(shares: dict[Key, float]) -> str:
    rows = [
        (row, system, _marked(f"{share:.2f}", system, share >= SHARE_AIM), str(SHARE_AIM))
        for (row, system), share in shares.items()
    ]
    return _table(("one stream beside eight", "system", "part of the link", "aim"), rows)
