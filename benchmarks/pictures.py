"""Redraw the pictures of README and of the manual with today's code.

    python benchmarks/pictures.py [GROUP …]

Run it in a folder that holds LIBSVM's file `a9a`. It needs PyTorch, pdflatex and pdftoppm. Sweeps go to `runs/`, and a
finished sweep is only read, so a release starts without that folder. The examples and the tutorials also print the
outputs that their pages show.
"""

import re
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path

import matplotlib
from common import DOCS, RUNS, make_panels, merge_legends, run_ddjax, run_study, run_sweep
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.text import Text
from rivals import draw_rivals
from traffic import TABLES, draw_architectures, draw_traffic

import ddjax

ROOT = DOCS.parent
GALLERY = DOCS / "gallery"
DPI = 200
STYLE = {"font.size": 8, "lines.markersize": 3.5, "lines.linewidth": 1.2}  # for composed panels, as in ddjax's figures
# The lines of the tutorial go to the second page, because a figure across both columns cannot stand on the first.
ARTICLE = r"""\documentclass[twocolumn]{article}
\usepackage[margin=0.875in]{geometry}\usepackage{booktabs,graphicx}
\begin{document}\null
RESULTS\null
\end{document}"""


def read_blocks(page: Path, language: str) -> list[str]:
    """Return the code blocks of a page in one language."""
    return re.findall(rf"^```{language}\n(.*?)^```", page.read_text("utf-8"), re.MULTILINE | re.DOTALL)


def run_commands(blocks: list[str]) -> None:
    """Run the commands of ddjax in these blocks of a page."""
    for command in re.findall(r"^ddjax (.*)", "".join(blocks).replace("\\\n", ""), re.MULTILINE):
        run_ddjax(*shlex.split(command))


def run_python(*arguments: object) -> None:
    """Run Python in a new process, as a reader would."""
    subprocess.run([sys.executable, *map(str, arguments)], check=True)


def save(figure: Figure, name: str) -> None:
    """Write a figure into the manual."""
    figure.savefig(DOCS / f"{name}.png", dpi=DPI)


def draw_devices(results: object) -> None:
    """Draw README's sweep; the legend leaves out the optimizers, which tuning has selected."""
    figure = ddjax.plot(results, x="devices")
    for line in figure.findobj(Line2D):
        if line.get_linestyle() != "None" and not line.get_label().startswith("_"):  # not a bar or a grid line
            line.set_linestyle("--" if "-SGD" in line.get_label() else "-")
    for text in figure.findobj(Text):
        text.set_text(text.get_text().partition(", optimizer")[0])
    figure.savefig(DOCS / "readme_devices.png", dpi=300)


def readme() -> None:
    """Draw README's sweep and the comparison at equal traffic; in both, dashed lines send parameters."""
    run_commands(read_blocks(ROOT / "README.md", "bash"))
    draw_devices(RUNS / "readme")
    draw_architectures().savefig(DOCS / "readme_traffic.png", dpi=300)


def first_sweep() -> None:
    """Run the sweep at the top of the page on experiments."""
    sweep, plots, *_ = read_blocks(DOCS / "experiments.md", "bash")
    run_commands([sweep, plots])
    shutil.copy("sizes.png", GALLERY)


def examples() -> None:
    """Run the scripts in `examples/`, each of which draws one `figure.png` or several named ones."""
    for script in sorted(ROOT.glob("examples/*.py")):
        folder = RUNS / script.stem
        run_python(script, f"--output_dir={folder}")
        for picture in folder.glob("*.png"):
            target = GALLERY / f"{script.stem if picture.stem == 'figure' else f'figure_{picture.stem}'}.png"
            if target.exists():  # a study also draws figures of its own
                shutil.copy(picture, target)


def federated_tutorial() -> None:
    """Run the program of the federated tutorial, and compile its table and figure in a two-column article."""
    page = DOCS / "federated_tutorial.md"
    run_python("-c", read_blocks(page, "python")[0])
    latex = read_blocks(page, "text")[0].replace(r"\input{table", r"\newpage\null\newpage\input{table")
    Path("article.tex").write_text(ARTICLE.replace("RESULTS", latex), "utf-8")
    subprocess.run(["pdflatex", "-interaction=batchmode", "article"], check=True)
    crop = ["-r", "130", "-f", "2", "-l", "2", "-x", "90", "-W", "925", "-y", "100", "-H", "700"]
    subprocess.run(["pdftoppm", "-png", "-singlefile", *crop, "article.pdf", DOCS / "tutorial"], check=True)


def flax_tutorial() -> None:
    """Run the blocks of the Flax tutorial, and copy its two figures."""
    program = []
    for block in read_blocks(DOCS / "flax.md", "python"):
        if name := re.match(r"# (\w+\.py)\n", block):
            Path(name[1]).write_text(block, "utf-8")
        else:
            program.append(block)
    run_python("sweep_devices.py")
    shutil.rmtree("runs/fedavg", ignore_errors=True)  # the page trains this run anew
    run_python("-c", "\n".join(program))
    shutil.copy("devices.png", DOCS / "flax_devices.png")
    shutil.copy("runs/fedavg/partition.png", DOCS / "flax_partition.png")


def studies() -> None:
    """Draw the figures of three convergence studies."""
    save(run_study("speedup").scaling_figure(width=4.5), "speedup")
    save(run_study("drift").figure("distance_to_optimum", width=4.5), "drift")
    axes = {"x": "communications", "y": "distance_to_centralized"}  # against rounds, the figure would add fitted rates
    save(ddjax.plot(run_study("centralized"), **axes, xscale="linear", width=4.5), "convergence")


def simulated_time() -> None:
    """Draw the accuracy against the simulated time, on two kinds of links."""
    results = run_sweep("simulated_time")
    figure, panels = make_panels(height=2.7)
    for axis, (clock, title) in zip(panels, {"phones": "mobile links", "lan": "LAN"}.items(), strict=True):
        ddjax.plot(results, x=f"seconds_{clock}", xscale="log", ax=axis)
        axis.set(title=title, xlabel="simulated time (s)")
    merge_legends(figure)
    save(figure, "time_fashion")


def rivals() -> None:
    """Draw the comparison of the paper's algorithm with its rivals."""
    save(draw_rivals(), "rivals")


def traffic() -> None:
    """Draw the comparison at equal traffic."""
    save(draw_traffic(TABLES["equal traffic"]), "traffic")
    save(draw_traffic(TABLES["mixed traffic"]), "architectures")


def many_devices() -> None:
    """Draw the accuracy, the time and the memory of up to 65,536 devices."""
    subprocess.run([sys.executable, Path(__file__).with_name("many_devices.py")], check=True)


def list_stale_pictures(since: float) -> list[str]:
    """Return the pictures that were last written before this time."""
    return [path.name for path in DOCS.rglob("*.png") if path.stat().st_mtime < since]


GROUPS = {
    draw.__name__: draw
    for draw in (
        *(readme, first_sweep, examples, federated_tutorial, flax_tutorial),
        *(studies, simulated_time, rivals, traffic, many_devices),
    )
}

if __name__ == "__main__":
    if unknown := set(sys.argv[1:]) - GROUPS.keys():
        print(f"unknown group {min(unknown)!r}; the groups are {', '.join(GROUPS)}", file=sys.stderr)
        sys.exit(2)
    start = time.time()
    with matplotlib.rc_context(STYLE):
        for group in sys.argv[1:] or GROUPS:
            GROUPS[group]()
    if not sys.argv[1:] and (stale := list_stale_pictures(start)):
        sys.exit(f"no group draws {', '.join(stale)}")
