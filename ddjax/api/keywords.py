"""Types of the keywords of `ddjax.train` and `ddjax.sweep`; the defaults are in `Settings` and `SweepSettings`."""

from collections.abc import Mapping, Sequence
from os import PathLike
from typing import Any, Generic, TypedDict, TypeVar

Text = str | PathLike[str]
# Each stands for one value in `train`, and for one or several values in `sweep`.
Integers = TypeVar("Integers")
Numbers = TypeVar("Numbers")
Texts = TypeVar("Texts")
Switches = TypeVar("Switches")


class _Keywords(TypedDict, Generic[Integers, Numbers, Texts, Switches], total=False):
    flagfile: Text
    algorithm: Any
    rounds: Integers
    seed: Integers
    include: Text | Sequence[Text]
    recommended: bool
    dataset: Any
    target_column: Texts
    ignore_columns: Texts | Sequence[str]
    input_key: Texts | Sequence[str]
    target_key: Texts
    data_dir: Texts
    encoding: Texts
    comment: Texts
    sample_rate: Integers
    image_size: Integers
    max_length: Integers
    task: Texts
    standardize: Texts
    partition: Texts
    dirichlet_alpha: Numbers
    feature_shift: Texts
    examples_per_device: Integers
    reference_size: Integers
    reference_dataset: Any
    reference_classes: Texts | Sequence[str]
    reference_alpha: Numbers
    reference_known: Numbers
    private_test: Numbers
    new_devices: Numbers
    extra_test: Any
    validation_examples: Integers
    evaluate_on: Texts
    eval_examples: Integers
    devices: Integers
    models: Any
    feature_views: Integers
    weights: Any
    frozen: Any
    adapters: Texts
    activation: Texts
    topology: Any
    mixing_weights: Texts
    message_loss: Numbers
    churn: Texts
    participation: Numbers
    training_rates: Texts
    link_rates: Texts
    clock: Texts | Sequence[str]
    byzantine: Texts
    mixing: Texts
    parameter_mixing: Texts
    compressor: Texts
    parameter_compressor: Texts
    choco_step_size: Numbers
    coin_probability: Numbers
    memory_step_size: Numbers
    momentum: Numbers
    message_fraction: Numbers
    schedule_by_age: Switches
    push_period: Integers
    message_delay: Integers
    client_fraction: Numbers
    proximal_weight: Numbers
    head_steps: Integers
    head: Texts | Sequence[str]
    server_step_size: Numbers
    client_selection: Texts
    server_optimizer: Any
    server_learning_rate: Numbers
    server_epsilon: Numbers
    server_epochs: Integers
    extra_loss_weight: Numbers
    contrastive_temperature: Numbers
    mutual_weight: Numbers
    sharing_rate: Numbers
    divergence_threshold: Numbers
    balancing: Texts
    check_every: Integers
    ridge: Numbers
    update_clipping_norm: Numbers
    concurrency: Integers
    buffer_size: Integers
    staleness_weight: Texts
    deadline: Numbers
    over_selection: Numbers
    consensus: Texts
    consensus_step_size: Numbers
    consensus_step_size_schedule: Texts
    distillation_weight: Numbers
    polyak_limit: Numbers
    position_mask: Texts
    divergence: Texts
    temperature: Numbers
    parameters_every: Integers
    proxy: Any
    ablate: str
    views: Texts
    fit_iterations: Integers
    distillation_epochs: Integers
    pretraining_steps: Integers
    warmup_steps: Integers
    sharpening_temperature: Numbers
    knowledge_step_size: Numbers
    knowledge_penalty: Numbers
    homogenize_after: Integers
    detector: Texts
    confidence_threshold: Numbers
    reference_batch_size: Integers
    loss: Any
    optimizer: Any
    learning_rate: Numbers
    learning_rate_schedule: Texts
    learning_rate_warmup: Integers
    gradient_noise: Numbers
    l1_penalty: Numbers
    nonconvex_penalty: Numbers
    sam_radius: Numbers
    weight_decay: Numbers
    augment: Texts | Sequence[str]
    logit_adjustment: Numbers
    batch_size: Integers
    local_steps: Integers
    local_epochs: Integers
    personal_steps: Integers
    clipping_norm: Numbers
    epsilon: Numbers
    client_epsilon: Numbers
    delta: Numbers
    audit: Switches
    output_dir: Text
    eval_every: Integers
    metrics: Any
    target_accuracy: str | float | Sequence[float]
    tensorboard: bool
    device_chunk: Integers
    mixing_product: Texts
    convolution: Texts
    micro_batch: Integers
    precision: Texts
    host_devices: int
    autotune: bool
    cuda_graph: bool


class TrainKeywords(_Keywords[int, float, Text, bool], total=False):
    """Keywords of `ddjax.train`."""

    debug: bool
    checkpoint_every: int
    checkpoint_minutes: float
    model_megabytes: int
    resume: bool
    coordinator_address: str
    num_processes: int
    process_id: int


class SweepKeywords(
    _Keywords[int | Sequence[int], float | Sequence[float], Text | Sequence[Text], bool | Sequence[bool]], total=False
):
    """Keywords of `ddjax.sweep`."""

    seeds: int
    grid: str | Mapping[str, Any] | Sequence[str | Mapping[str, Any]]
    zip: str | Sequence[Any]
    exclude: str | Sequence[Any]
    sweep_dir: Text
    shard: str
    scheduler: str
    select: str
    select_per: str | Sequence[str]
    select_megabytes: str | float | Sequence[float]
    trials: int
    trial_seeds: int
    runs_at_once: int
    all_accelerators: bool
    checkpoint_minutes: float
    model_megabytes: int
