"""Draws the samples of a run."""

from collections.abc import Sequence
from pathlib import Path

import matplotlib
from matplotlib.figure import Figure

from .verdict import TIMES, Sample

PANELS = {
    "Anonymous memory, MiB": ("memory",),
    "Live heap, MiB": ("heap",),
    "File descriptors": ("descriptors",),
    "Threads": ("threads",),
    "Blocks on all disks, MiB": ("blocks", "quarantine"),
    "Other disk space, MiB": ("disk",),
    "Metadata records": ("records", "lapsed"),
    "Placement groups": ("groups",),
    "Latency of create and fsync, ms": ("latency",),
    "Small calls, ms": ("call",),
    "Lag of the mirrors, s": ("lag",),
    "CPU, % of a core": ("cpu",),
}


def draw(samples: Sequence[Sample], fault_days: Sequence[float], load_days: float, path: Path) -> None:
    matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "ageing", "font.size": 9})
    figure = Figure(figsize=(10, 13), layout="constrained")
    figure.supxlabel("Days of the test. Red ticks are faults; in the grey part, all files are removed.")
    names = sorted({name for sample in samples for name in sample})
    last_day = samples[-1]["day"]
    for index, (title, kinds) in enumerate(PANELS.items()):
        axes = figure.add_subplot(len(PANELS) // 2, 2, index + 1)
        for name in names:
            kind, _, label = name.partition("/")
            if kind in kinds:
                shown = [sample for sample in samples if name in sample or kind not in TIMES]
                values = [sample.get(name, 0) for sample in shown]
                axes.plot([sample["day"] for sample in shown], values, label=label, linewidth=1)
        if len(axes.lines) > 1:
            axes.legend(loc="upper left", ncols=4, frameon=False, fontsize=8, columnspacing=1)
        axes.margins(y=0.25)
        if kinds[0] in TIMES:
            axes.set_yscale("log")
            axes.vlines(
                fault_days, 0, 0.04, colors="red", linewidth=0.7, transform=axes.get_xaxis_transform()
            )
        else:
            axes.set_ylim(bottom=0)
        axes.axvspan(min(load_days, last_day), last_day, color="0.92")
        axes.set_xlim(0, last_day)
        axes.set_title(title, loc="left")
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, metadata={"Date": None})
