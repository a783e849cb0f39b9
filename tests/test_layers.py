"""The layers of the package: each imports only from earlier layers."""

import ast
import graphlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

import ddjax

PACKAGE = Path(ddjax.__file__).parent
TEMPLATE = PACKAGE / "cli/template"  # files for `ddjax new`, which nothing imports
# Subpackages, their parts, and top-level modules. Those on one line may import one another.
LAYERS = (
    ("types", "errors", "text", "version", "calls", "manifest"),
    ("registry", "stacked", "schedules", "backend"),
    ("networks", "mixing", "models", "backend.hashing"),
    ("learning",),
    ("data",),
    ("theory",),
    ("algorithms",),
    ("simulation",),
    ("settings", "testing"),
    ("experiments",),
    ("storage.changes",),
    ("storage",),
    ("runs.descriptions", "reports.figures"),
    ("runs",),
    ("sweeps",),
    ("studies",),
    ("reports", "extensions"),
    ("api.terminal",),
    ("cli", "api"),
    ("__main__",),
)
RANKS = {name: rank for rank, layer in enumerate(LAYERS) for name in layer}
SILENT = range(RANKS["settings"], RANKS["api.terminal"])
# Pronouns, participles and the like do not say what a variable holds.
VAGUE = re.compile(
    "found|each|own|there|told|some|whole|known|asked|given|kept|one|wanted|here|now|this|that|these|those|said|meant|"
    "made|taken|left|any|others?|what|which|who"
)
# Fields that released versions, or stored checkpoints, name.
FIELDS = {
    "idkd.py": {"taken"},
    "least_squares.py": {"own"},
    "links.py": {"own"},
    "metadata.py": {"whole"},
    "names.py": {"own"},
    "reference_set.py": {"known"},
    "registry.py": {"whole"},
    "types.py": {"known"},
}
# These are slow to import and rarely needed, so they are imported only where they are used.
LAZY = (
    "networkx",
    "pandas",
    "sklearn",
    "matplotlib",
    "orbax",
    "tensorboard",
    "torch",
    "transformers",
    "distributed",
    "dp_accounting",
)


def imports(path):
    """Every module that a file imports, inside functions too, as `a.b.c`."""
    tree = ast.parse(path.read_text("utf-8"))
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def files():
    return sorted(path for path in PACKAGE.rglob("*.py") if path != PACKAGE / "__init__.py" and path.parent != TEMPLATE)


def find_rank(parts):
    """Return the layer of a module, given the parts of its name after `ddjax`."""
    return RANKS.get(".".join(parts[:2]), RANKS.get(parts[0], 0))


@pytest.mark.slow
def test_each_layer_imports_only_from_those_before_it():
    violations = []
    for path in files():
        limit = find_rank(path.relative_to(PACKAGE).with_suffix("").parts)
        modules = {module for module in imports(path) if module.startswith("ddjax.")}
        if path == PACKAGE / "manifest.py" or path.parent == PACKAGE / "storage/migration":
            modules = {module for module in modules if not module.startswith("ddjax.extensions.")}
        violations += [f"{path}: {module}" for module in modules if find_rank(module.split(".")[1:]) > limit]
    assert violations == []


def test_only_the_manifest_the_commands_and_the_migration_mention_an_extension():
    allowed = [PACKAGE / name for name in ("extensions", "manifest.py", "cli", "storage/migration")]
    for path in PACKAGE.rglob("*.py"):
        is_allowed = any(map(path.is_relative_to, allowed))
        assert is_allowed or not re.search(r"ddjax[./]extensions|`extensions/", path.read_text("utf-8")), path


def test_at_most_five_files_make_or_derive_a_learner():
    pattern = re.compile(r"\bLearner\(|learner(, \w+\))?\._replace\(")
    makers = [path.name for path in files() if path.name != "types.py" and pattern.search(path.read_text("utf-8"))]
    assert "supervised.py" in makers
    assert len(makers) <= 5, makers


def test_the_python_functions_do_not_import_the_commands():
    for path in (PACKAGE / "api").rglob("*.py"):
        assert not any(module.startswith("ddjax.cli") for module in imports(path)), path


def test_only_the_code_that_opens_folders_knows_earlier_releases():
    readers = {"migration", "reports", "runs", "storage", "studies", "sweeps"}
    for path in files():
        if any(module.startswith("ddjax.storage.migration") for module in imports(path)):
            assert readers & {*path.relative_to(PACKAGE).parts}, path


def test_no_files_import_each_other():
    modules = {".".join(("ddjax", *path.relative_to(PACKAGE).with_suffix("").parts)): path for path in files()}
    graph = {name: modules.keys() & imports(path) for name, path in modules.items()}
    graph["ddjax.manifest"] = set()  # only type checkers follow its imports
    assert {*graphlib.TopologicalSorter(graph).static_order()} == {*modules}


FLAG_READER = PACKAGE / "backend/hashing/read_flags.py"  # it looks at the flags of a user's script, and defines none


def test_absl_is_imported_only_to_parse_and_to_compare_flags():
    for path in files():
        if path not in (PACKAGE / "cli/flags.py", FLAG_READER):
            assert not any(module.split(".")[0] == "absl" for module in imports(path))


def test_experiments_neither_print_nor_know_the_commands():
    for path in files():
        if find_rank(path.relative_to(PACKAGE).with_suffix("").parts) in SILENT:
            assert not any(module.startswith("tqdm") for module in imports(path)), path
            assert "print" not in {getattr(node, "id", "") for node in ast.walk(ast.parse(path.read_text("utf-8")))}, (
                path
            )


def loaded(statement):
    """The modules that are loaded after a statement, in a fresh process."""
    program = f"import sys; {statement}; print(*sys.modules)"
    return set(
        subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    )


@pytest.mark.slow
def test_importing_ddjax_loads_no_more_than_it_needs():
    modules = loaded("import ddjax")
    assert "ddjax.experiments" not in modules
    assert not modules & {*LAZY, "scipy.stats"}


@pytest.mark.slow
def test_experiments_define_no_flags_of_the_process(tmp_path):
    program = tmp_path / "program.py"
    program.write_text(
        "from absl import app, flags\n"
        "flags.DEFINE_integer('seed', 7, '')\n"
        "from ddjax.experiments import Settings\n"
        "from ddjax.experiments import build\n"
        "def main(argv):\n"
        "    built = build(Settings(devices=4, models='linear'))\n"
        "    print(flags.FLAGS.seed, built.settings.seed)\n"
        "    assert 'devices' not in flags.FLAGS\n"
        "app.run(main)\n",
        "utf-8",
    )
    done = subprocess.run([sys.executable, program, "--seed=9"], capture_output=True, text=True, check=False)
    assert done.stdout.splitlines()[-1:] == ["9 0"], done.stderr


@pytest.mark.parametrize("needs_torch", [False, True])
def test_no_package_hides_a_module_behind_a_function(needs_torch):
    """`import ddjax.algorithms.distillation as d` gives the module."""
    if needs_torch:
        pytest.importorskip("torch")
    for path in files():
        name = ".".join(("ddjax", *path.relative_to(PACKAGE).with_suffix("").parts)).removesuffix(".__init__")
        if ("torch" in name) != needs_torch:
            continue
        __import__(name)
        parent, _, last = name.rpartition(".")
        assert getattr(sys.modules[parent], last) is sys.modules[name]


def test_variables_are_named_after_what_they_hold():
    for path in files():
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            stored = isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
            name = node.id if stored else node.arg if isinstance(node, ast.arg) else ""
            vague = VAGUE.fullmatch(name.strip("_")) and name not in FIELDS.get(path.name, ())
            assert not vague, f"{path}:{node.lineno}: {name}"


def test_the_quick_tests_exist_and_come_from_every_folder_of_tests():
    tests = Path(__file__).parent
    quick = {tests / line for line in (tests / "quick.txt").read_text("utf-8").splitlines()[1:]}
    assert all(path.exists() for path in quick)
    folders = {path.relative_to(tests).parts[0] for path in tests.glob("*/**/test_*.py")}
    assert folders <= {path.relative_to(tests).parts[0] for path in quick}


def test_one_module_owns_the_unstable_interfaces_of_jax():
    modules = "(_src|core|experimental|extend|interpreters)"
    use = re.compile(rf"\bjax\.{modules}\b|from jax import .*\b{modules}\b|\.jaxpr\b|\.consts\b")
    for path in files():
        text = path.read_text("utf-8").replace("unstable.jaxpr_as_fun(traced.jaxpr)", "")
        assert path.name == "unstable.py" or not use.search(text), path


def test_one_module_names_the_records_of_runs_and_sweeps():
    """Hugging Face's models and datasets have a `config.json` of their own."""
    for path in files():
        texts = {node.value for node in ast.walk(ast.parse(path.read_text("utf-8"))) if isinstance(node, ast.Constant)}
        if texts & {"config.json", "sweep.json"}:
            assert path.name in ("file_names.py", "hub_files.py", "formats.py"), path
