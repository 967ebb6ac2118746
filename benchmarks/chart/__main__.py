"""Draws the comparison with other systems from the results of `make bench`: `make bench-chart`."""

import argparse
import math
import sys
from pathlib import Path

from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from benchmarks.chart.panels import IncompleteResults, Panel, Panels, read_panels

# Okabe and Ito's colours, for colour-blind readers. The shapes differ too.
_COLOURS = ("#d55e00", "#0072b2", "#009e73", "#cc79a7", "#000", "#e69f00", "#56b4e9")
_SHAPES = "os^DxvP*<"
_LEGEND_COLUMNS = 5
_SETTINGS = {
    "figure.facecolor": "white",  # its own background keeps it readable on dark pages
    "figure.constrained_layout.w_pad": 0.15,
    "font.size": 9.5,
    "svg.hashsalt": "ritornello",  # the same results give the same file
}
_WIDTH_INCHES = 8.4
_ROW_INCHES = 0.27
_OFFSET_ROWS = 0.17  # between the markers of a row, so that none hides another


def _draw_panel(axes: Axes, panel: Panel, peers: list[str]) -> dict[str, Line2D]:
    """Returns a marker of each system, for the legend."""
    markers = {}
    for position, ratios in enumerate(panel.values()):
        for index, (peer, ratio) in enumerate(ratios.items()):
            number = peers.index(peer)
            colour = _COLOURS[number % len(_COLOURS)]
            shape = _SHAPES[number]
            offset = (index - (len(ratios) - 1) / 2) * _OFFSET_ROWS
            (markers[peer],) = axes.plot(ratio, position + offset, shape, color=colour, ms=5.5)

    axes.set_yticks(range(len(panel)), list(panel))
    axes.set_ylim(len(panel) - 0.4, -0.6)
    axes.axvspan(axes.get_xlim()[0], 1, color="#fbeeea", zorder=0)
    axes.axvline(1, color="#475069", linewidth=1, zorder=1.8)
    axes.grid(color="#d9dce6", linewidth=0.6)
    axes.spines[:].set_visible(False)
    axes.tick_params(which="both", length=0, labelbottom=True)
    return markers


def draw(panels: Panels) -> Figure:
    rows = [ratios for panel in panels.values() for ratios in panel.values()]
    peers = list(dict.fromkeys(peer for ratios in rows for peer in ratios))
    # The axis is symmetric, so that losses get as much space as wins.
    doublings = max(1, *(abs(math.log2(ratio)) for ratios in rows for ratio in ratios.values()))
    ticks = [2.0**power for power in range(-math.ceil(doublings), math.ceil(doublings) + 1)]

    figure = Figure((_WIDTH_INCHES, _ROW_INCHES * (len(rows) + len(panels))), layout="constrained")
    all_axes = figure.subplots(len(panels), height_ratios=list(map(len, panels.values())))
    markers: dict[str, Line2D] = {}
    for axes, (title, panel) in zip(all_axes, panels.items(), strict=True):
        axes.set_title(title, loc="left", fontsize="medium", fontweight="bold")
        axes.set_xscale("log", base=2)
        axes.set_xticks(ticks, [f"{tick:g}" for tick in ticks])
        axes.set_xlim(ticks[0] / 1.1, ticks[-1] * 1.1)
        markers |= _draw_panel(axes, panel, peers)

    all_axes[-1].set_xlabel(
        "← Ritornello is worse        Ratio (log scale)        Ritornello is better →"
    )
    figure.legend(
        markers.values(),
        markers.keys(),
        title="Ritornello's ratio to each system, on three nodes. Below 1, Ritornello is worse.",
        title_fontproperties={"weight": "bold"},
        loc="outside upper center",
        ncols=_LEGEND_COLUMNS,
        frameon=False,
    )
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.chart", description=__doc__)
    parser.add_argument("results", type=Path, help="has peers.md, workers.md and functions.md")
    parser.add_argument("chart", type=Path, help="the SVG or PNG file to write")
    options = parser.parse_args()
    try:
        panels = read_panels(options.results)
    except IncompleteResults as error:
        sys.exit(str(error))
    with rc_context(_SETTINGS):
        draw(panels).savefig(options.chart, metadata={"Date": None})


if __name__ == "__main__":
    main()
