"""The code blocks of the manual: how to find them, and how to make their commands small."""

import json
import re
import shlex
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd

ROOT = Path(__file__).parents[2]
MANUAL = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]

# Commands and blocks that no test of the manual can run: a pattern, and the reason.
NOT_RUN = {
    r"^pip install|^pytest( --accelerator)?$": "installs or tests ddjax itself, as .ci/run does",
    r"^#SBATCH": "needs Slurm; test_cluster.py submits it",
    r"^dask |--scheduler=HOST": "needs a cluster; test_dask.py starts one",
    r"--flagfile=counts.flags": "is a batch job, which test_cluster.py runs",
    r"^ddjax status gs:": "needs the bucket of a batch job, with which test_cluster.py runs it",
    r"^python examples/": "is an example, which test_examples.py runs",
    r"\A(ddjax.plot|ddjax.report)\((results|study)\b.*\n\Z": "is a line of an example, which test_examples.py runs",
    r"^python device_sweep.py": "is a user's script, which test_manual.py runs separately",
    r"^(ddjax|python) \S+ --flagfile=\w+( |$)": "is an experiment on real data; test_docs.py checks its settings",
    r"encoders\.npz": "needs six models; benchmarks/encoders.py runs it, and test_encoders.py a small version",
    r"^ddjax plots \S+ runs/readme": "draws such an experiment, as benchmarks/pictures.py does",
}
_SHORT = {"rounds": 2, "eval_every": 1}
# Keywords that replace those of a call in Python, or are added to it.
SMALL = {"train": _SHORT, "sweep": _SHORT | {"seeds": 1}, "convergence": {"points": 10}}
# A command → the flags that shorten it; everything else stays as printed.
FEWER_ROUNDS = {
    "train": {"--rounds": 2},
    "sweep": {"--rounds": 2},
    "advise": {"--steps": 8},
    "convergence": {"--rounds": 200},
    "benchmark": {"--seconds": 0.01, "--repeats": 1},
}
# A script of the manual → the flags that are added to its command.
SMALL_SCRIPTS = {"sweep_devices.py": ["--devices=4", "--steps=4", "--seeds=2"]}
# A figure that needs several values of a list → one that does not; `test_report.py` draws the former.
SMALL_FIGURES = {"accuracy_vs_devices": "accuracy_vs_bytes"}
# Names that need a download, and the generated files that stand in for them.
STAND_INS = {"femnist:200": "writers.npz", "sentence-transformers/all-MiniLM-L6-v2": "./encoder"}
WORDS = [f"w{number}" for number in range(20)]


class Step(NamedTuple):
    """One thing that a reader of a page does.

    Attributes:
      kind: `file` to save a file, `python` to execute a block, or `shell` to run one command.
      text: content of the file, the block, or the command.
      runs: whether a test can do it.
    """

    kind: str
    text: str
    runs: bool = True


def blocks(page, language):
    return re.findall(rf"^```{language}\n(.*?)^```", page.read_text("utf-8"), re.MULTILINE | re.DOTALL)


def is_excused(text):
    return any(re.search(pattern, text, re.MULTILINE) for pattern in NOT_RUN)


def file_name(block):
    """The name under which a block is to be saved, if its first line gives one, as in `# net.py`."""
    return (name := re.match(r"# (\w+\.(?:py|flags))\n", block)) and name[1]


def steps(page):
    """The steps of a page, in order. A block of the language `text` without a file name only shows output."""
    for language, block in re.findall(r"^```(\w*)\n(.*?)^```", page.read_text("utf-8"), re.MULTILINE | re.DOTALL):
        assert language in ("bash", "python", "py", "text"), f"{page.name} has a block of the language {language!r}"
        if block.startswith('--8<-- "examples/'):
            continue
        if recipe := re.match(r'--8<-- "(docs/recipes/(.+))"', block):
            yield Step("file", f"# {recipe[2]}\n{(ROOT / recipe[1]).read_text('utf-8')}")
        elif file_name(block):
            yield Step("file", block)
        elif language == "bash":
            for line in block.replace("\\\n", " ").splitlines():
                for part in re.sub(r"(^|\s)#.*", "", line).split("&&"):
                    if command := " ".join(part.split()):
                        yield Step("shell", command, not is_excused(command) and "#SBATCH" not in block)
        elif language != "text":
            yield Step("python", block, not is_excused(block))


def split_command(text):
    """The name and the arguments of a command of ddjax, also after `srun` or `taskset`; `None` for other commands."""
    if command := re.search(r"(?:^|\s)(?:ddjax |python scripts/)([a-z]+)(?:\.py)?(?:\s|$)", text):
        return command[1], shlex.split(text[command.end() :])
    return None


def shrink_script(text):
    """The arguments for Python with which a test runs a script of `SMALL_SCRIPTS`; `None` for other commands."""
    program, *arguments = shlex.split(text)
    if program == "python" and arguments[0] in SMALL_SCRIPTS:
        return [*arguments, *SMALL_SCRIPTS[arguments[0]]]
    return None


def shrink(command, arguments):
    """The arguments with which a test runs a command: the printed ones, with fewer rounds and without downloads."""
    arguments = [re.sub("|".join(STAND_INS), lambda name: STAND_INS[name[0]], argument) for argument in arguments]
    if command not in FEWER_ROUNDS or "--resume" in arguments:
        return arguments
    flags = FEWER_ROUNDS[command]
    kept = [argument for argument in arguments if argument.partition("=")[0] not in flags]
    return [*kept, *(f"{flag}={value}" for flag, value in flags.items())]


def shrink_block(text):
    """The block of Python that a test executes."""
    return re.sub("|".join(SMALL_FIGURES), lambda name: SMALL_FIGURES[name[0]], text)


def shrink_keywords(keywords, sweeping):
    """The same for the keywords of `ddjax.train` and `ddjax.sweep`."""
    if not sweeping:
        return keywords | SMALL["train"]
    last = {name: value[-1:] if isinstance(value, list) else value for name, value in keywords.items()}
    return last | SMALL["sweep"]


def shrink_study(keywords):
    """The same for `ddjax.convergence`; all algorithms stay, because a page may have defined them."""
    small = {"points": SMALL["convergence"]["points"]}
    if "target_error" in keywords:
        small["target_error"] = 0.1
    if "rounds" in keywords:
        small["rounds"] = 20
    if isinstance(keywords.get("dataset"), list):
        small["dataset"] = keywords["dataset"][:1]
    return keywords | small


def _write_images(name, shape, count=2000, tests=100, **arrays):
    rng = np.random.default_rng(0)
    x = rng.integers(0, 256, (count + tests, *shape), dtype=np.uint8)
    y = np.arange(count + tests) % 10
    np.savez(name, x_train=x[:count], y_train=y[:count], x_test=x[count:], y_test=y[count:], **arrays)


def _write_patients():
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"id": [f"p{row}" for row in range(400)], "age": rng.integers(20, 90, 400)})
    table["hospital"] = [f"hospital_{row % 8}" for row in range(400)]
    table["smoker"], table["diagnosis"] = rng.choice(["yes", "no"], 400), rng.choice(["ill", "well"], 400)
    table.to_csv("patients.csv", index=False)
    table[:5].drop(columns="diagnosis").to_csv("new_patients.csv", index=False)


def _write_texts():
    x = np.array([" ".join(words) for words in np.random.default_rng(0).choice(WORDS, (200, 5))])
    y = np.arange(200) % 4
    np.savez("clinc150.npz", x_train=x[:160], y_train=y[:160], x_test=x[160:], y_test=y[160:])
    pd.DataFrame({"text": x}).to_csv("texts.csv", index=False)


def _write_encoder():
    import torch
    import transformers

    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *WORDS]
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
    torch.manual_seed(0)
    config = transformers.BertConfig(vocab_size=len(tokens), max_position_embeddings=8, **sizes)
    transformers.BertModel(config).save_pretrained("encoder")
    transformers.BertTokenizer(vocab={token: n for n, token in enumerate(tokens)}).save_pretrained("encoder")


# A name in a command → what writes its stand-in. ddjax reads `NAME.npz` in place of a standard dataset.
_INPUTS = {
    "=mnist": lambda: _write_images("mnist", (28, 28)),
    "fashion_mnist": lambda: _write_images("fashion_mnist", (28, 28)),
    # The Flax tutorial holds out more images than the file above has, so this entry replaces that file.
    '"eval_examples": 2000': lambda: _write_images("fashion_mnist", (28, 28), count=3000, tests=2000),
    "--eval_examples=1000": lambda: _write_images("fashion_mnist", (28, 28), count=60_000, tests=1000),
    "=cifar10": lambda: _write_images("cifar10", (32, 32, 3)),
    "=femnist": lambda: _write_images("writers", (28, 28), owner=np.arange(2000) % 200),
    "split.json": lambda: Path("split.json").write_text(json.dumps(np.arange(2000).reshape(20, -1).tolist()), "utf-8"),
    "patients.csv": _write_patients,
    "clinc150.npz": _write_texts,
    "all-MiniLM": _write_encoder,
}


def write_inputs(page):
    """Write small stand-ins for the datasets and models that the steps of a page read into the current folder."""
    code = "\n".join(step.text for step in steps(page) if step.runs)
    for name, write in _INPUTS.items():
        if name in code:
            write()
