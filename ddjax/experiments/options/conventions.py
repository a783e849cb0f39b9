"""The defaults that depend on the data, and that stored work therefore keeps after they have changed."""

from typing import Literal, NamedTuple

from ddjax.data.reading_rules import ReadingRules


class Conventions(NamedTuple):
    """How a run reads its data and chooses its defaults. Only `migration.defaults` deviates from these values.

    Attributes:
      reading: rules of the data readers.
      rate_basis: what the default learning rate follows from: the whole `dataset`; the `devices`' shares of it, and
        the number of inputs; or only the `task`.
      recorded_rate: the default learning rate that a resumed run has recorded; `None` for any other run.
      marks_words: whether models without an embedding get binary features of whole texts.
      outputs_by_id: as in `data.metadata.Inputs`.
      samples_disagreement: whether the disagreement is measured on a sample of the reference set.
      limits_optax_sgd: whether `optax.sgd(…)` gets Polyak's limit on the default distillation weight.
      skips_hidden_files: whether the digest of a folder leaves out its hidden files.
      sorts_nodes_by_number: whether the node `2` comes before the node `10`, and all snapshots share one numbering.
      uniform_start: whether the estimates of distillation start uniform, instead of at a device's own soft decisions.
      adapts_choco_step: whether the default of `choco_step_size` follows from the compressor, or is a constant.
      reads_graph_declarations: whether an edge list can declare itself directed or bipartite.
      compresses_baselines: whether a sweep's shared compressor reaches FedMD, FedProto and their like.
      fits_matrices: whether attention is factored by its features, `powersgd` sends small matrices whole, and only a
        declared low rank raises the step size of CHOCO.
      rounds_to_quantiles: whether `reference_bits` may put the levels of a column at the means of its quantiles.
      charges_views: whether a device pays only for its own columns of the reference set, or for the raw examples.
      earlier_rounds: the setting `rounds` that a resumed run had before; `None` for any other run.
    """

    reading: ReadingRules = ReadingRules()
    rate_basis: Literal["dataset", "devices", "task"] = "dataset"
    recorded_rate: float | None = None
    marks_words: bool = True
    outputs_by_id: bool = True
    samples_disagreement: bool = True
    limits_optax_sgd: bool = True
    skips_hidden_files: bool = True
    sorts_nodes_by_number: bool = True
    uniform_start: bool = False
    adapts_choco_step: bool = True
    reads_graph_declarations: bool = True
    compresses_baselines: bool = True
    fits_matrices: bool = True
    rounds_to_quantiles: bool = True
    charges_views: bool = True
    earlier_rounds: int | None = None
