"""What a user has customized about the learners of a run: inputs, loss, metrics, frozen parameters and their tree."""

import dataclasses
from collections.abc import Callable, Hashable, Mapping
from typing import Any, NamedTuple

from ddjax.backend.memo import ObjectKey, compute_once
from ddjax.data.dataset import AS_GIVEN, INPUT_FIELDS
from ddjax.learning.own_loss import Score, make_task
from ddjax.learning.parameter_trees import ParameterTree
from ddjax.learning.tasks import CLASSIFICATION, REGRESSION, Task
from ddjax.models import MODELS
from ddjax.models.build import Constructor, build_constructor
from ddjax.models.frozen import FrozenParameters
from ddjax.models.modules import is_users_jax_model
from ddjax.models.packing import Interface, Packing
from ddjax.models.views import FeatureView
from ddjax.types import working_dtype

# The name of a model and its feature view.
Architecture = tuple[str, FeatureView]


@dataclasses.dataclass(frozen=True)
class ModelCache:
    """Constructors of one run, which builds its algorithm many times. Caches change no result, so all are equal.

    Attributes:
      built: key → constructor; `None` to keep nothing.
    """

    built: dict[Hashable, Constructor] | None = dataclasses.field(compare=False)

    def recall(self, key: Hashable, build: Callable[[], Constructor]) -> Constructor:
        """Return the constructor for `key`, which is built unless this run or another run of its sweep has it."""
        if self.built is None:
            return compute_once(key, build)
        key = key, working_dtype()
        if key not in self.built:
            self.built[key] = compute_once(key, build)
        return self.built[key]


class Customization(NamedTuple):
    """Everything that a user's functions and arrays add to the learners of a run.

    Runs share their compiled programs only if their customizations are equal.

    Attributes:
      interface: how the models are called; `None` if ddjax adapts the inputs and the outputs to them.
      tokens: whether a reader has made token ids of the inputs. It matters only with an `interface`.
      has_labels: whether the targets are class labels, whose number the constructor of a user's model gets.
      outputs_by_id: whether output `k` of a language model that has an output for each token id stands for the id `k`.
      counts_ngrams: whether linear models and MLPs get the features `hashed_ngrams` of texts.
      shape: shape of the output for one example if the task is the user's own; `None` for several outputs.
      has_logits: whether these outputs are logits of classes.
      has_other_outputs: whether these outputs are the entry `logits` of a dictionary.
      position_mask: name of the input that masks positions in distillation; usually empty.
      loss: the user's loss; `None` for that of the task.
      scores: name and function of each score that an evaluation measures with a user's function.
      has_full_batches: whether no private minibatch has padding, so that the models may pool its examples in any way.
      frozen: the frozen parameters of each architecture that has some.
      trees: the tree in which an optimizer gets the parameters, by the optimizer's setting and the architecture,
        wherever this tree differs from ddjax's own.
      disagreement_sample: number of reference examples on which an evaluation measures the disagreement; 0 for all.
      eval_devices: number of devices that an evaluation scores; 0 for all.
      uniform_start: as in `Population`.
      models: the constructors that the run has built so far.
      sequential: as in `Population`.
      epoch_width: number of examples per device for which epochs are compiled; 0 for that of the largest device.
    """

    interface: Interface | None = None
    tokens: bool = False
    has_labels: bool = True
    outputs_by_id: bool = False
    counts_ngrams: bool = False
    shape: tuple[int, ...] | None = None
    has_logits: bool = False
    has_other_outputs: bool = False
    position_mask: str = ""
    loss: Score | None = None
    scores: tuple[tuple[str, Score], ...] = ()
    has_full_batches: bool = False
    frozen: tuple[tuple[Architecture, FrozenParameters], ...] = ()
    trees: tuple[tuple[tuple[str, Architecture], ParameterTree], ...] = ()
    disagreement_sample: int = 0
    eval_devices: int = 0
    uniform_start: bool = False
    models: ModelCache = ModelCache(None)
    sequential: bool = False
    epoch_width: int = 0

    @classmethod
    def from_metadata(cls, metadata: Mapping[str, Any]) -> Customization:
        """Return the part of the customization that a run records in its metadata, which suffices to predict."""
        inputs = metadata["inputs"]
        counts_ngrams = inputs["tokens"] and "marks_words" not in inputs
        if AS_GIVEN not in inputs and INPUT_FIELDS not in inputs:
            return cls(outputs_by_id=inputs.get("outputs_by_id", False), counts_ngrams=counts_ngrams)
        is_scaled = metadata["standardized"]["inputs"]["how"] != "none"
        dtype = working_dtype().name if is_scaled else inputs["dtype"]
        packing = Packing.from_json(inputs[INPUT_FIELDS]) if INPUT_FIELDS in inputs else None
        interface = Interface(dtype, packing, keeps_outputs=AS_GIVEN in inputs)
        record = metadata.get("own_loss", {})
        return cls(
            interface,
            inputs["tokens"],
            has_labels=metadata["classes"] is not None or AS_GIVEN not in inputs,
            counts_ngrams=counts_ngrams,
            shape=None if record.get("shape") is None else tuple(record["shape"]),
            has_logits=record.get("outputs") == "logits",
            has_other_outputs=record.get("has_other_outputs", False),
        )

    def adapt_task(self, task: Task) -> Task:
        """Return the task of the learners, if the targets of the problem have the task `task`."""
        return task if task is CLASSIFICATION or task is REGRESSION else make_task(self.shape, self.has_logits)

    def build_model(
        self,
        architecture: Architecture,
        input_shape: tuple[int, ...],
        outputs: int,
        tokens: bool,
        options: Mapping[str, Any],
    ) -> Constructor:
        """Build the constructor of a model; `options` are further keywords of `models.build_model`."""
        name, view = architecture
        if self.interface:
            tokens = self.tokens
            input_shape = () if self.interface.packing else input_shape
            outputs = outputs if self.has_labels or not is_users_jax_model(MODELS[name]) else 0
        arguments = name, input_shape, outputs
        options = {
            **options,
            "tokens": tokens,
            "view": view,
            "interface": self.interface,
            "counts_ngrams": self.counts_ngrams,
        }
        key = build_constructor, arguments, *options.items()
        plain = self.models.recall(key, lambda: build_constructor(*arguments, **options))
        changes: dict[str, Any] = {
            "frozen": dict(self.frozen).get(architecture),
            "loss": self.loss,
            "position_mask": self.position_mask,
            "predicts_padding": self.outputs_by_id and has_output_for_each_id(plain),
        }
        if not any(changes.values()):
            return plain
        return self.models.recall((ObjectKey(plain), *changes.items()), lambda: dataclasses.replace(plain, **changes))


def has_output_for_each_id(model: Constructor) -> bool:
    """Return whether a user's language model has more outputs than there are tokens besides the padding."""
    behavior = model.behavior
    return bool(behavior and behavior.causal and behavior.returned[0].shape[-1] > behavior.outputs)
