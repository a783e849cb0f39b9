"""Types of the keywords of `ddjax.train` and `ddjax.sweep`; the defaults are in `Settings` and `SweepSettings`.

Every keyword accepts `None`, which stands for its default. A keyword that takes Python objects has the type `Any`.
`python docs/generate_reference.py` writes the keywords from the declarations of the settings.
"""

from collections.abc import Sequence
from os import PathLike
from typing import Any, TypedDict

Text = str | PathLike[str]
type Formula = str  # in the number of devices, as in "12800/N"
type _Axis[Value] = Value | Sequence[Value | None] | None


# Each parameter stands for one value in `train`, and for one or several values in `sweep`.
class _Keywords[Integers, Numbers, Texts, Switches](TypedDict, total=False):
    flagfile: Text | None
    algorithm: Any
    rounds: Integers
    seed: Integers
    include: Any
    recommended: bool | None
    dataset: Any
    target_column: Texts
    ignore_columns: Sequence[Any] | float | Texts
    keep_columns: Sequence[Any] | float | Texts
    example_unit: Texts
    input_key: Sequence[Any] | float | Texts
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
    reference_classes: Sequence[Any] | float | Texts
    reference_alpha: Numbers
    reference_known: Numbers
    reference_bits: Integers
    private_test: Numbers
    new_devices: Numbers
    extra_test: Any
    validation_examples: Integers
    evaluate_on: Texts
    eval_examples: Integers
    eval_devices: Integers
    eval_all_at_end: Switches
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
    clock: Sequence[Any] | float | Texts
    byzantine: Texts
    mixing: Any
    parameter_mixing: Any
    compressor: Any
    parameter_compressor: Any
    choco_step_size: Numbers
    choco_initial_step_size: Numbers
    parameter_choco_step_size: Numbers
    coin_probability: Numbers
    memory_step_size: Numbers
    momentum: Numbers
    message_delay: Integers
    proximal_weight: Numbers
    head_steps: Integers
    head: Sequence[Any] | float | Texts
    client_selection: Texts
    server_optimizer: Any
    server_learning_rate: Numbers
    server_epsilon: Numbers
    extra_loss_weight: Numbers
    update_clipping_norm: Numbers
    sharing_rate: Numbers
    ridge: Numbers
    divergence_threshold: Numbers
    balancing: Texts
    check_every: Integers
    server_epochs: Integers
    mutual_weight: Numbers
    message_fraction: Numbers
    schedule_by_age: Switches
    push_period: Integers
    contrastive_temperature: Numbers
    server_step_size: Numbers
    concurrency: Integers
    buffer_size: Integers
    deadline: Numbers
    over_selection: Numbers
    staleness_weight: Texts
    consensus: Any
    consensus_step_size: Any
    consensus_step_size_schedule: Any
    uniform_start: Switches
    distillation_weight: Numbers
    polyak_limit: Numbers
    distillation_warmup: Integers
    position_mask: Texts
    divergence: Texts
    temperature: Numbers
    parameters_every: Integers
    proxy: Any
    server_model: Any
    second_model: Any
    views: Texts
    distillation_epochs: Integers
    pretraining_steps: Integers
    warmup_steps: Integers
    reference_batch_size: Integers
    draws_per_example: Integers
    send_whole_reference: Switches
    sharpening_temperature: Numbers
    ablate: Sequence[Any] | float | Texts
    homogenize_after: Integers
    detector: Texts
    confidence_threshold: Numbers
    knowledge_step_size: Numbers
    knowledge_penalty: Numbers
    fit_iterations: Integers
    loss: Any
    optimizer: Any
    learning_rate: Any
    learning_rate_schedule: Any
    learning_rate_warmup: Integers
    sam_radius: Numbers
    gradient_noise: Numbers
    l1_penalty: Numbers
    nonconvex_penalty: Numbers
    weight_decay: Numbers
    augment: Sequence[Any] | float | Texts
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
    output_dir: Text | None
    eval_every: Integers
    metrics: Any
    target_accuracy: Sequence[Any] | float | Text | None
    checkpoint_minutes: float | None
    model_megabytes: int | None
    tensorboard: bool | None
    device_chunk: Integers
    mixing_product: Texts
    convolution: Texts
    micro_batch: Integers
    precision: Texts
    host_devices: int | None
    autotune: bool | None
    cuda_graph: bool | None
    pull: Numbers
    decay: Numbers
    damping: Numbers
    rank: Integers


class TrainKeywords(_Keywords[int | Formula | None, float | Formula | None, Text | None, bool | None], total=False):
    """Keywords of `ddjax.train`."""

    debug: bool | None
    checkpoint_every: int | None
    resume: bool | None
    coordinator_address: Text | None
    num_processes: int | None
    process_id: int | None


class SweepKeywords(_Keywords[_Axis[int | Formula], _Axis[float | Formula], _Axis[Text], _Axis[bool]], total=False):
    """Keywords of `ddjax.sweep`."""

    seeds: int | None
    grid: Any
    zip: Any
    exclude: Any
    shard: Text | None
    scheduler: Text | None
    select: Text | None
    select_per: Sequence[Any] | float | Text | None
    select_megabytes: Sequence[Any] | float | Text | None
    trials: int | None
    trial_seeds: int | None
    runs_at_once: int | None
    all_accelerators: bool | None
    dry_run: bool | None
    gpus: int | None
    gpu_gigabytes: float | None
