"""Time each command and each Python function on a small and a large input, beside what a user would write instead.

    python benchmarks/waits.py [WORD …]

WORDs select the waits whose names contain one of them. The result is a table in Markdown. `ddjax features` needs the
extras `torch` and `hub`, and downloads a model.
"""

import contextlib
import itertools
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import jax
import numpy as np
import pandas as pd
import soundfile
from matplotlib.figure import Figure
from PIL import Image
from sklearn.datasets import dump_svmlight_file, load_svmlight_file
from sklearn.feature_extraction.text import CountVectorizer

import ddjax

REPEATS = 3
PLOT_SCRIPT = """
import pandas, matplotlib.pyplot as plt
pandas.read_csv("sweep/results.csv").groupby(["round", "algorithm"]).accuracy_mean.mean().unstack().plot()
plt.savefig("peer.png", dpi=300)
"""
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
FEATURE_SCRIPT = f"""
import numpy, pandas, torch, transformers
tokenizer = transformers.AutoTokenizer.from_pretrained("{ENCODER}")
model = transformers.AutoModel.from_pretrained("{ENCODER}").requires_grad_(False)
texts, features = pandas.read_csv("few_texts.csv").text.tolist(), []
for start in range(0, len(texts), 32):
    batch = tokenizer(texts[start : start + 32], padding=True, return_tensors="pt")
    mask = batch.attention_mask[..., None]
    features.append((model(**batch).last_hidden_state * mask).sum(1) / mask.sum(1))
numpy.save("peer.npy", torch.cat(features))
"""


class Size(NamedTuple):
    """The numbers of rows of a table, of files in a folder, of devices in a run, and of seeds in a sweep."""

    rows: int
    files: int
    devices: int
    seeds: int


class Wait(NamedTuple):
    """Something that a user waits for, with a `peer` that does the same or is a lower limit, and its `description`."""

    name: str
    ours: Callable[[], object]
    description: str
    peer: Callable[[], object]


SIZES = Size(rows=2000, files=100, devices=8, seeds=1), Size(rows=200_000, files=3000, devices=256, seeds=20)


def run_python(*arguments: str) -> None:
    """Run a new Python process, and exit with its message if it fails."""
    process = subprocess.run([sys.executable, *arguments], check=False, capture_output=True, text=True, timeout=1800)
    if process.returncode:
        sys.exit(process.stderr)


def run_command(line: str) -> None:
    """Run a command of ddjax."""
    run_python("-m", "ddjax", *line.split())


def write_data(size: Size) -> None:
    """Write one table in several formats, and folders of images and recordings."""
    rng = np.random.default_rng(2)
    x = rng.normal(size=(size.rows, 40)).astype(np.float32).round(4)
    y = (x[:, :5] + rng.normal(size=(size.rows, 5))).argmax(1)
    table = pd.DataFrame(x).add_prefix("x").assign(label=y)
    table.to_csv("table.csv", index=False)
    table.to_parquet("table.parquet")
    table.to_json("table.jsonl", orient="records", lines=True)
    np.savez("table.npz", x=x, y=y)
    dump_svmlight_file(np.where(x > 1, x, 0), y, "table.libsvm", zero_based=False)
    words = rng.zipf(1.3, (size.rows // 4, 20)) % 5000
    texts = [" ".join(f"w{word}" for word in row) for row in words]
    documents = pd.DataFrame({"text": texts, "label": y[: len(texts)]})
    documents.to_csv("texts.csv", index=False)
    documents[: size.files].to_csv("few_texts.csv", index=False)
    for number in range(size.files):
        for kind in "images", "audio":
            Path(kind, f"class{number % 4}").mkdir(parents=True, exist_ok=True)
        Image.fromarray(rng.integers(256, size=(64, 64, 3), dtype=np.uint8)).save(
            f"images/class{number % 4}/{number}.png"
        )
        soundfile.write(f"audio/class{number % 4}/{number}.wav", rng.uniform(-0.5, 0.5, 8000), 8000)


def list_reading_waits() -> Iterator[Wait]:
    """Yield the waits for each kind of data; `tables.py` has CSV files, and `reading.py` has TFDS."""

    def read_files(pattern: str, read: Callable[[Path], Any]) -> np.ndarray:
        return np.stack([read(path) for path in Path().glob(pattern)])

    peers: dict[str, tuple[str, Callable[[], object]]] = {
        "table.npz": ("NumPy", lambda: dict(np.load("table.npz"))),
        "table.parquet": ("pandas", lambda: pd.read_parquet("table.parquet").to_numpy()),
        "table.jsonl": ("pandas", lambda: pd.read_json("table.jsonl", lines=True).to_numpy()),
        "table.libsvm": ("scikit-learn", lambda: load_svmlight_file("table.libsvm")[0].toarray()),
        "texts.csv": ("scikit-learn", lambda: CountVectorizer().fit_transform(pd.read_csv("texts.csv").text)),
        "images": ("Pillow", lambda: read_files("images/*/*", Image.open)),
        "audio": ("soundfile", lambda: read_files("audio/*/*", lambda path: soundfile.read(path)[0])),
    }
    for source, (description, peer) in peers.items():
        target = "label" if source.endswith(("parquet", "jsonl", "csv")) else ""
        yield Wait(
            f"`load_dataset`, {source}",
            lambda source=source, target=target: ddjax.load_dataset(source, target_column=target),
            description,
            peer,
        )


def list_command_waits(size: Size) -> Iterator[Wait]:
    """Write a run and a sweep, and yield the waits for the commands."""
    folders = (f"folder{number}" for number in itertools.count())
    devices = f"--models=linear --devices={size.devices}"
    train = f"train --dataset=table.npz {devices} --rounds=200 --checkpoint_every=200"
    sweep = "sweep --algorithm=local,dsgd,fedavg,distillation --devices=4,8 --models=linear --rounds=20 --eval_every=5"
    sweep += f" --learning_rate=0.01,0.02,0.03,0.05,0.1,0.2 --seeds={size.seeds} --output_dir=sweep"
    run_command(f"{train} --output_dir=run")
    run_command(f"{train} --output_dir=resumed")
    run_command(sweep)
    rounds = itertools.count(201)
    study = f"convergence --algorithm=dsgd --dataset=quadratic --devices={size.devices} --learning_rate=0.01"
    advise = f"advise --dataset=table.npz {devices} --algorithm=dsgd --steps=100 --seeds=2"
    lines: dict[str, Callable[[], str]] = {
        "`ddjax train`": lambda: f"{train} --output_dir={next(folders)}",
        "`ddjax train --resume`": lambda: f"train --resume --output_dir=resumed --rounds={next(rounds)}",
        "`ddjax predict`": lambda: f"predict run table.npz --output={next(folders)}.csv",
        "`ddjax sweep`, finished": lambda: sweep,
        "`ddjax status`": lambda: "status sweep",
        "`ddjax report`": lambda: "report sweep",
        "`ddjax convergence`": lambda: f"{study} --rounds=200 --output_dir={next(folders)}",
        "`ddjax advise`": lambda: f"{advise} --output_dir={next(folders)}",
        "`ddjax benchmark`": lambda: f"benchmark --work=dsgd {devices} --repeats=1",
        "`ddjax new`": lambda: f"new {next(folders)}",
    }
    for name, line in lines.items():
        yield Wait(name, lambda line=line: run_command(line()), "imports", import_libraries)
    plots = "plots curves.png sweep --where=learning_rate=0.1"
    yield Wait("`ddjax plots`", lambda: run_command(plots), "a script", lambda: run_python("-c", PLOT_SCRIPT))
    features = f"features {ENCODER} few_texts.csv --target_column=label"
    yield Wait(
        "`ddjax features`",
        lambda: run_command(f"{features} --output={next(folders)}.npz"),
        "a script",
        lambda: run_python("-c", FEATURE_SCRIPT),
    )


def import_libraries() -> None:
    """Start a process that imports what any script with Flax and tables needs."""
    run_python("-c", "import flax.nnx, optax, pandas")


@ddjax.protocol(reference="none", graph=True)
def gossip_sgd(state: Any, net: Any) -> None:
    """D-SGD as a protocol."""
    net.train()
    net.devices = [group._replace(params=net.mix(group.params)) for group in net.devices]


def list_function_waits(size: Size) -> Iterator[Wait]:
    """Yield the waits for the functions; they read the folders of `list_command_waits`."""
    settings: dict[str, Any] = {"dataset": "table.npz", "models": "linear", "devices": size.devices, "rounds": 100}
    settings |= {"partition": "iid"}
    seeds = itertools.count()
    ddjax.train(**settings, algorithm="dsgd", host_devices=1, verbose=False)  # starts JAX with one accelerator
    function = jax.jit(ddjax.make_run_function(**settings, algorithm="dsgd"))
    settings["host_devices"] = 1

    def run_rounds() -> None:
        jax.block_until_ready(function(jax.random.key(0)))

    def train(algorithm: Any) -> None:
        seed = next(seeds)
        ddjax.train(**settings, algorithm=algorithm, seed=seed, learning_rate=0.1 / (1 + seed), verbose=False)

    def sweep() -> None:
        ddjax.sweep(**settings, algorithm="dsgd", verbose=False)

    limit = "the jitted `make_run_function`"
    yield Wait("a further `train`", lambda: train("dsgd"), limit, run_rounds)
    yield Wait("`train` of a protocol", lambda: train(gossip_sgd), limit, run_rounds)
    yield Wait("`sweep` of one run", sweep, limit, run_rounds)

    x = np.load("table.npz")["x"]
    weights = np.ones((size.devices, 40, 5), np.float32)

    def predict() -> np.ndarray:
        return sum(np.exp(logits := x @ matrix) / np.exp(logits).sum(1, keepdims=True) for matrix in weights)

    def summarize() -> pd.DataFrame:
        results = pd.read_csv("sweep/results.csv")
        return results.groupby(["round", "algorithm", "devices", "learning_rate"]).accuracy_mean.agg(["mean", "std"])

    def draw() -> None:
        figure = Figure()
        summarize()["mean"].xs(0.1, level="learning_rate").unstack([1, 2]).plot(ax=figure.subplots())
        figure.savefig("peer.png", dpi=300)

    yield Wait("`load_run` and `predict`", lambda: ddjax.load_run("run").predict(x), "NumPy", predict)
    yield Wait("`report` and `table`", lambda: ddjax.report("sweep").table(), "pandas", summarize)
    where = {"learning_rate": 0.1}
    yield Wait("`plot`", lambda: ddjax.plot("sweep", where=where).savefig("curves.png"), "pandas", draw)


def measure(wait: Wait) -> str:
    """Call ddjax and its peer alternately, and format their median times, which leave out a slow first call."""
    times: list[list[float]] = [[], []]
    for _ in range(REPEATS):
        for function, seconds in zip((wait.ours, wait.peer), times, strict=True):
            start = time.perf_counter()
            function()
            seconds.append(time.perf_counter() - start)
    ours, theirs = map(median, times)
    return f"{ours:.2g} ({theirs:.2g})"


def main(*words: str) -> None:
    """Print the table."""
    warnings.simplefilter("ignore")
    rows: dict[tuple[str, str], list[str]] = {}
    for size in SIZES:
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
            write_data(size)
            for wait in itertools.chain(list_reading_waits(), list_command_waits(size), list_function_waits(size)):
                if not words or any(word in wait.name for word in words):
                    rows.setdefault((wait.name, wait.description), []).append(cell := measure(wait))
                    print(f"{wait.name}, {size.rows:,} rows: {cell}", file=sys.stderr)
    print("| wait | small | large | in brackets |\n|---|---|---|---|")
    for (name, description), cells in rows.items():
        print(f"| {name} | {' | '.join(cells)} | {description} |")


if __name__ == "__main__":
    main(*sys.argv[1:])
