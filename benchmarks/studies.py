"""The tables of docs/convergence.md."""

from common import format_megabytes, run_study, write_table

from ddjax.experiments.options.titles import algorithm_title

# The outputs of the notebook for figure 7 in epfml/relaysgd, in the order of the study; exact diffusion is their D².
PUBLISHED = ((13, 1469, 19818), (10, 301, 641), (18, 34, 54), (51, 51, 54))


def convergence_studies() -> None:
    """Tabulate the studies on quadratics and on dual distillation."""
    rows = [
        [name, *(f"{ours} ({theirs:,})" for ours, theirs in zip(counts, published, strict=True))]
        for (name, counts), published in zip(run_study("quadratics").table().iterrows(), PUBLISHED, strict=True)
    ]
    write_table("quadratics", ["algorithm", "`ζ²` = 0", "0.1", "10"], rows, "convergence.md")
    study, rows = run_study("dual"), []
    for name, runs in study.runs.groupby("algorithm", sort=False):
        megabytes = (runs.bytes_to_target / runs.devices / 1e6).groupby(runs.devices).mean()
        pairs = zip(study.table().loc[algorithm_title(name)], megabytes, strict=True)
        rows.append([algorithm_title(name), *(f"{rounds} ({format_megabytes(size)})" for rounds, size in pairs)])
    write_table("dual", ["algorithm", "8 devices", "32", "128", "512"], rows, "convergence.md")
