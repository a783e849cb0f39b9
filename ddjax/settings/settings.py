"""The settings of an experiment: the declaration of each keyword and flag, and a request that gives some of them."""

import dataclasses
import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from ddjax.algorithms import ALGORITHMS, CONSENSUS
from ddjax.backend.limits import MOST_HOST_DEVICES
from ddjax.backend.pickles import load_code, pickle_with_functions
from ddjax.data import DATASETS, PARTITIONS, SHIFTS
from ddjax.learning import AUGMENTATIONS, DIVERGENCES, MIN_TEMPERATURE, OPTIMIZERS
from ddjax.learning.views import VIEWS
from ddjax.mixing import ATTACKS, COMPRESSORS, MIXERS
from ddjax.models import ACTIVATIONS, ADAPTERS, MODELS
from ddjax.networks import MIXING_WEIGHTS, TOPOLOGIES
from ddjax.registry import bound_objects
from ddjax.schedules import SCHEDULES
from ddjax.settings.fields import (
    FLAG_NAMES,
    Field,
    Role,
    Sweep,
    add_extension_settings,
    builtin_fields,
    distillation_setting,
    mixing_setting,
    setting,
    strength_setting,
    timing_setting,
    weight_setting,
)
from ddjax.settings.keywords import Converted, convert_keywords, include_named_files
from ddjax.settings.parameters import offer_parameters, setting_fields
from ddjax.simulation import SELECTIONS
from ddjax.text import install_hint

_run = partial(setting, section="Run", role=Role.PROGRAM)
_data = partial(setting, section="Data", role=Role.PROGRAM)
_network = partial(setting, section="Devices and network", role=Role.PROGRAM)
_training = partial(setting, section="Local training", role=Role.PROGRAM)
_penalty = partial(_training, role=Role.HYPERPARAMETER, minimum=0)
_privacy = partial(setting, section="Privacy", role=Role.DATA)
_output = partial(setting, section="Output", role=Role.OUTPUT)
_execution = partial(setting, section="Execution", role=Role.EXECUTION)
_tuning = partial(_execution, section="Execution tuning", sweep=Sweep.WHOLE)


@dataclasses.dataclass(frozen=True, kw_only=True, init=False, repr=False)
@add_extension_settings
class Settings:
    """A request for one experiment; each setting is a keyword of `ddjax.train` and a flag of `ddjax train`.

    The constructor takes what `ddjax.train` takes, including Python objects, `flagfile`, and the parameters of an
    algorithm or a mixer. A request holds only what it was given, and all its other attributes are `None`. A copy from
    `dataclasses.replace` therefore equals a new request with the same keywords. `build` decides the other values, and
    `Experiment.settings` has them.

    Raises:
      TypeError: a keyword is unknown.

    Examples:
      >>> request = Settings(algorithm="fedprox", models="linear", devices=4)
      >>> request.local_steps, build(request).settings.local_steps
      (None, 5)
    """

    algorithm: str = _run(
        "distillation",
        "Algorithm to run.",
        registry=ALGORITHMS,
        is_main=True,
        takes_sparse=True,
        is_self_explanatory=True,
    )
    rounds: int = _run(3000, "Number of communication rounds.", minimum=0, is_main=True, takes_sparse=True)
    seed: int = _run(
        0,
        "Seed of the data split, the graph, the initialization and the minibatches. With differential privacy, a "
        "single run trains with secret random numbers unless you give a seed.",
        role=Role.SEED,
        minimum=0,
        is_main=True,
    )
    include: tuple[str, ...] = _run(
        (),
        "Python file that registers your own algorithms, mixers, topologies, models, …; may be repeated.",
        role=Role.EXECUTION,  # a run is identified by the contents of the file, not by its path
        sweep=Sweep.WHOLE,
        names_files=True,
    )

    recommended: bool = _run(
        False,
        "Whether the algorithm gets the local work, optimizer and weights of its authors' experiments, wherever you "
        "give no value. ddjax's own variants of distillation get settings that were chosen on validation data.",
        role=Role.OUTPUT,  # it is replaced by these values before a run is identified
        sweep=Sweep.WHOLE,
        is_main=True,
    )
    debug: bool = _run(
        False,
        "Whether to run without compilation, which is slow. Your hooks then see real arrays, so print and breakpoint "
        "work, and the run names the first NaN.",
        role=Role.EXECUTION,
        sweep=Sweep.NEVER,
    )

    dataset: str = _data(
        "digits",
        "Name of a dataset, the path of a file or folder, or a pattern such as 'scans/{split}/{label}/*.png'. "
        "A .npz file holds the arrays x_train, y_train, x_test "
        "and y_test. IDX is the file format of MNIST.",
        registry=DATASETS,
        is_main=True,
        takes_sparse=True,
        names_files=True,
    )
    target_column: str = _data(
        "",
        "Column of a table that holds the targets, by its name or by its position from 1; -1 is the last column. For "
        "a folder, it is the level of the subfolders that are the classes. For a pattern, it is a field.",
        is_main=True,
        zero_means="auto",
    )
    ignore_columns: str = _data(
        "", "Columns of a table that are not inputs, joined by +, as in id+name.", separator="+"
    )
    keep_columns: str = _data(
        "",
        "Columns of a table that are taken as they are written, joined by +. They stay inputs even if they look like "
        "identifiers or determine the target, numbers such as -999 are not missing, and Yes differs from yes. "
        "A column that is neither numbers nor dates gets a category for each of its texts.",
        separator="+",
    )
    example_unit: str = _data(
        "",
        "What one example is in the files of numbers that a pattern matches: a row, or a file, which is then a signal. "
        "By default, ddjax decides from the files, or refuses them if both readings are likely.",
        zero_means="auto",
    )
    input_key: str = _data(
        "",
        "In a table, the one column to use as the input, such as a text column, or several columns joined by +. "
        "Several texts become one, and a Flax model gets several arrays as a dictionary. "
        "In a dataset of TensorFlow Datasets "
        "(tfds), the input feature, or several features joined by +.",
        separator="+",
        zero_means="auto",
    )
    target_key: str = _data(
        "", "Feature of a tfds dataset that holds the targets, such as attributes/Smiling.", zero_means="auto"
    )
    data_dir: str = _data(
        "",
        "Folder in which ddjax finds or downloads standard datasets such as mnist and cifar10, like torchvision's "
        "root. For tfds datasets, it is their data folder, by default $TFDS_DATA_DIR or ~/tensorflow_datasets.",
        zero_means="auto",
    )
    encoding: str = _data("", "Text encoding of .csv and .txt files, such as cp1252; default UTF-8.", zero_means="auto")
    comment: str = _data("", "Comment prefix, such as #; lines of a .csv that begin with this text are skipped.")
    sample_rate: int = _data(
        0,
        "Sample rate of audio clips, which become log-mel spectrograms. Audio files are resampled to this rate; 0 uses "
        "the rate that is stored with the data, or the most frequent one.",
        unit="hertz",
        minimum=0,
        zero_means="auto",
    )
    image_size: int = _data(
        0,
        "Height and width to which all images are resized, without cropping. With 0, images of one size keep it, and "
        "mixed sizes get 32, or the size that a pretrained model takes.",
        unit="pixels",
        minimum=0,
        zero_means="auto",
    )
    max_length: int = _data(
        0,
        "Number of tokens after which texts are cut. 0 keeps at least 99 % of the texts whole if all models ignore the "
        "order of words, as linear models, MLPs and embedding_bag do, and otherwise means 64.",
        unit="tokens",
        minimum=0,
        zero_means="auto",
    )
    task: str = _data(
        "",
        "Learning task: classification, regression, or next_token (language modelling). By default, the targets "
        "decide. Texts and integer arrays are class labels. Floating-point arrays and numeric table columns are class "
        "labels if they are two whole numbers, or up to 20 that count from −1, 0 or 1 or skip a class, and occur at "
        "least five times on average; otherwise, they are regression targets. With --loss, classification says that "
        "the outputs are logits of classes, and regression that they are plain values; by default, outputs [B, …, K] "
        "are logits if the targets are integers [B, …].",
        takes_sparse=True,
        zero_means="auto",
    )
    standardize: str = _data(
        "",
        "Normalization of the inputs: columns (each column is standardized separately), channels (the same for the "
        "last axis, and the default for signals), whole (one mean and standard "
        "deviation for all columns), pixels (from 0 for black to 1 for white) or none. The default is columns for "
        "tables, whole for integer pixels, and pixels for pretrained models. Other floating-point inputs are "
        "normalized only if they are far from unit scale. The models least_squares and logistic take pixels from 0 "
        "to 1, and other inputs as they are. With --loss, the default is none.",
        role=Role.DATA,
        zero_means="auto",
    )
    partition: str = _data(
        "",
        "How training examples are divided among the devices. For non-IID data, dirichlet draws a class distribution "
        "for each device, class_shares is the Dirichlet split of PFLlib, NIID-Bench and Flower, and pathological "
        "gives each device K classes. With overlapping_dirichlet and overlapping_iid, devices draw "
        "--examples_per_device examples with replacement, so any number of devices can be filled. Default: "
        "dirichlet for classification, iid for regression.",
        role=Role.DATA,
        registry=PARTITIONS,
        is_main=True,
        takes_sparse=True,
        is_self_explanatory=True,
        blank_is_value=True,
        zero_means="auto",
    )
    dirichlet_alpha: float = _data(
        0.5,
        "α of the Dirichlet partitions; a smaller α makes the data more non-IID. It controls label "
        "skew (dirichlet), quantity skew (quantity), or both (class_shares, as in PFLlib, NIID-Bench and Flower).",
        role=Role.DATA,
        shared=True,
        is_main=True,
        symbol="α",
        takes_sparse=True,
    )
    feature_shift: str = _data(
        "",
        "Covariate shift of the inputs, which differs from device to device; each test and reference example gets the "
        "shift of a random device.",
        role=Role.DATA,
        registry=SHIFTS,
        alters="data",
        blank_is_value=True,
    )
    examples_per_device: int = _data(
        0,
        "Mean number of private (local) training examples per device; 0 divides all training examples among the "
        "devices.",
        unit="examples",
        minimum=0,
        zero_means="all",
        takes_sparse=True,
    )
    reference_size: int = _data(
        0,
        "Size of the reference set (the public or proxy dataset); 0 means a quarter of the training data, at most "
        "2000.",
        unit="examples",
        minimum=0,
        zero_means="auto",
    )
    reference_dataset: str = _data(
        "",
        "Source of the reference set (the public or proxy dataset): another dataset with inputs of the same kind, "
        "noise, or none. By default, the reference set is held out from the training data. With none, the devices get "
        "all training examples, unless the run needs a reference set.",
        shared=True,
        names_files=True,
    )
    reference_classes: str = _data(
        "", "Classes to which the reference set is limited, joined by +; default: all.", role=Role.DATA, separator="+"
    )
    reference_alpha: float = _data(
        0.0,
        "Dirichlet concentration of the class distribution of the reference set; smaller values make it more "
        "imbalanced, and 0 keeps the distribution of the training data.",
        role=Role.DATA,
        minimum=0,
    )
    reference_known: float = _data(
        1.0,
        "Fraction of the reference set that each device holds, drawn separately for each device. For the examples "
        "that it lacks, a device only relays the soft decisions of others.",
        role=Role.DATA,
        minimum=0,
        maximum=1,
        positive=True,
        shared=True,
        takes_sparse=True,
    )
    reference_bits: int = _data(
        0,
        "Bits per number with which the reference set is sent to the devices, which get the rounded examples; 0 sends "
        "it as it is stored.",
        role=Role.DATA,
        minimum=0,
        maximum=16,
        shared=True,
        zero_means="all",
    )
    private_test: float = _data(
        0.0,
        "Fraction of each device's own examples that is held out as its local test set.",
        minimum=0,
        maximum=1,
        takes_sparse=True,
    )
    new_devices: float = _data(
        0.0,
        "Number of additional devices that do not train, as a fraction of --devices, to measure generalization to "
        "unseen clients. After the last round, each gets a model from its neighbours and is tested on its own "
        "examples.",
        alters="data",
        minimum=0,
        maximum=1,
    )
    extra_test: str = _data(
        "",
        "File or folder with a second test set on which all devices are evaluated, such as images with a backdoor "
        "trigger. It is read like --dataset; a .npz file holds the arrays x and y.",
        names_files=True,
    )
    validation_examples: int = _data(
        0,
        "Number of training examples held out as a validation set, to tune hyperparameters without the test set.",
        unit="examples",
        minimum=0,
        takes_sparse=True,
    )
    evaluate_on: str = _data(
        "test",
        "Examples on which devices are evaluated: test, validation (those of --validation_examples), or training. "
        "With training, no example is withheld from the devices for a test set or a reference set.",
        role=Role.EVALUATION,
        takes_sparse=True,
    )
    eval_examples: int = _data(
        0,
        "Number of examples that each evaluation uses; 0 means all.",
        role=Role.EVALUATION,
        unit="examples",
        minimum=0,
        zero_means="all",
        takes_sparse=True,
    )
    eval_devices: int = _data(
        0,
        "Number of devices that each evaluation scores, as a random sample that the seed fixes; 0 means all. Tables "
        "then give the standard error of the sample's mean.",
        role=Role.EVALUATION,
        unit="devices",
        minimum=0,
        zero_means="all",
        takes_sparse=True,
    )
    eval_all_at_end: bool = _data(
        False,
        "Whether the evaluation after the last round scores all devices, instead of the sample of --eval_devices.",
        role=Role.EVALUATION,
        needs_any=("eval_devices",),
        takes_sparse=True,
    )

    devices: int = _network(
        32,
        "N: number of devices (clients or nodes).",
        minimum=0,
        positive=True,
        is_main=True,
        symbol="N",
        takes_sparse=True,
    )
    models: str = _network(
        "mlp",
        "Model architecture, or several with their numbers or shares of the devices, as in linear:8+mlp:24 or "
        "linear:25%+mlp:75%. A name such as mlp_64_32 gives the widths of an MLP's hidden layers, and a name with a "
        "slash refers to the Hugging Face Hub.",
        registry=MODELS,
        is_main=True,
        takes_sparse=True,
        is_self_explanatory=True,
    )
    feature_views: int = _network(
        1,
        "Number of parts into which the input columns are split. Each device sees one part; devices with the same "
        "model are divided among the parts.",
        minimum=0,
        positive=True,
        neutral=1,
    )
    weights: str = _network(
        "",
        "Initial weights of the devices, as a .safetensors file; with several models, write "
        "mlp:a.safetensors+cnn:b.safetensors. In Python, you may also pass run.variables(). "
        "Default: random weights.",
        blank_is_value=True,
    )
    frozen: str = _network(
        "",
        "Parameters that never change and are never sent, as patterns joined by +, such as backbone+block_[0-3]; a "
        "pattern matches consecutive names in a parameter's path. filter:NAME names a function of the path, or an NNX "
        "filter, in a file of --include; in Python, pass the function or the filter itself. Default: none.",
    )
    adapters: str = _network(
        "",
        "Adapters that each device trains, while all devices share one frozen pretrained PyTorch model. Default: none.",
        registry=ADAPTERS,
        blank_is_value=True,
    )
    activation: str = _network(
        "gelu",
        "Activation function; the convergence theory of distillation assumes a smooth one.",
        registry=ACTIVATIONS,
        shared=True,
        takes_sparse=True,
    )
    topology: str = _network(
        "ring",
        "Communication graph. graph:FILE reads GML, GraphML, Pajek, Matrix Market, an adjacency matrix or an edge "
        "list. edges:FILE reads a line `i j` per link, a NetworkX adjacency list or a METIS file; with "
        "directed_edges:FILE, each link goes from i to j. matrix:FILE reads the mixing matrix from a .npy or .csv "
        "file, or from lines `i j weight`. alternating cycles through several graphs, as in "
        "alternating:ring+edges:a.txt.",
        registry=TOPOLOGIES,
        shared=True,
        is_main=True,
        takes_sparse=True,
        names_files=True,
        is_self_explanatory=True,
    )
    mixing_weights: str = _network(
        "",
        "Rule for the weights of the mixing matrix W. The default is metropolis_hastings on undirected graphs and "
        "uniform on directed graphs. Where uniform is not doubly stochastic, the default is column_uniform or "
        "row_uniform, if the algorithm allows it.",
        registry=MIXING_WEIGHTS,
        shared=True,
        displaces=("mixing",),
        takes_sparse=True,
        zero_means="auto",
    )
    message_loss: float = _network(
        0.0,
        "Probability with which a link fails in a round; the messages in both directions are then lost.",
        minimum=0,
        maximum=1,
        absence="no message loss",
        concerns_messages=True,
        displaces=("mixing", "consensus"),
        takes_sparse=True,
    )
    churn: str = _network(
        "",
        "Dropout of devices, as ON:OFF: with 60:20, a device stays online for 60 rounds on average, and then offline "
        "for 20. Default: always online.",
        absence="no churn",
        displaces=("mixing", "consensus"),
        takes_sparse=True,
    )
    participation: float = _network(
        1.0,
        "Partial participation: fraction of the devices that take part in a round, drawn anew in each round. The "
        "others neither train nor send.",
        minimum=0,
        maximum=1,
        positive=True,
        absence="no partial participation",
        neutral=1,
        displaces=("mixing", "consensus"),
        takes_sparse=True,
    )
    training_rates: str = _network(
        "",
        "Stragglers, as A:B: each device trains in a round only with some probability, which it draws once from "
        "Beta(A, B), as in 0.5:0.5. Default: devices train in every round.",
        absence="no stragglers",
        displaces=("mixing", "consensus"),
        takes_sparse=True,
    )
    link_rates: str = _network(
        "",
        "Sporadic links, as A:B: each link is used in a round only with some probability, which is drawn once from "
        "Beta(A, B). Default: links are used in every round.",
        absence="no sporadic links",
        concerns_messages=True,
        displaces=("mixing", "consensus"),
        takes_sparse=True,
    )
    clock: str = _network(
        "",
        "Hardware profiles for which time and energy are simulated, joined by +: phones, broadband, lan, or the path "
        "of a CSV file with your own profile. In phones:1:0.2, the devices' speeds are log-normal with σ = 1, and "
        "each job's computing time varies with σ = 0.2. Runs in which time decides what is learned default to "
        "phones:1.",
        separator="+",
        names_files=True,
        blank_is_value=True,
    )
    byzantine: str = _network(
        "",
        "Attack and fraction of the Byzantine devices, as in flip:0.2 for sign flipping by 20 % of the devices. "
        "Default: none.",
        registry=ATTACKS,
        alters="messages",
        absence="no attack",
        is_binding=True,
        displaces=("mixing", "consensus"),
    )

    mixing: str = mixing_setting(
        "average",
        "Mixer (aggregation rule) for the values that devices send: soft decisions in distillation, otherwise "
        "parameters. With --parameters_every, the same rule mixes soft decisions and parameters.",
        registry=MIXERS,
        absence="no robust aggregation",
        neutral="average",
        concerns_messages=True,
        displaces=("consensus",),
        takes_sparse=True,
    )
    parameter_mixing: str = mixing_setting(
        "",
        "Mixer for the parameters that --parameters_every exchanges; default: the same as --mixing.",
        registry=MIXERS,
        needs_any=("parameters_every",),
        zero_means="auto",
    )
    compressor: str = mixing_setting(
        "",
        "Compression of messages, by quantization or sparsification. K is the number of entries to keep or, if it is "
        "below 1, their fraction. Default: none, except that --mixing=choco uses top_k:0.01 for parameters, "
        "top_k:0.1 for soft decisions, and sign for logits. ef21 and beer use top_k:0.1, diana and marina use "
        "unbiased_random_k:0.1, and lead uses bits:4.",
        registry=COMPRESSORS,
        absence="no compression",
        neutral="identity",
        concerns_messages=True,
        displaces=("consensus",),
        takes_sparse=True,
    )
    parameter_compressor: str = mixing_setting(
        "",
        "Compressor for the parameters that --parameters_every exchanges; default: the same as --compressor.",
        registry=COMPRESSORS,
        absence="no compression of parameters",
        concerns_messages=True,
        needs_any=("parameters_every",),
    )
    choco_step_size: float = mixing_setting(
        0.0,
        "γ: step size of CHOCO-Gossip, at most 1; with --consensus=gradient, it should be of the order of "
        "--consensus_step_size. It is also the γ of beer and lead. 0 chooses it from the graph and from how much of a "
        "message the compressor keeps.",
        role=Role.HYPERPARAMETER,
        minimum=0,
        maximum=1,
        zero_means="auto",
        destabilizes=True,
    )
    choco_initial_step_size: float = mixing_setting(
        0.0,
        "γ₀: in round t, the step size of CHOCO-Gossip is at least γ₀ / (1 + t/50). With 0, it is always γ.",
        default_text="0.4 for CHOCO-SGD with low_rank, otherwise 0",
        role=Role.HYPERPARAMETER,
        minimum=0,
        maximum=1,
        is_omitted_at_zero=True,
        destabilizes=True,
    )
    parameter_choco_step_size: float = weight_setting(
        0.0,
        "γ of CHOCO-Gossip for the parameters that --parameters_every exchanges. Default: --choco_step_size if you "
        "give it, and otherwise a step size that suits their compressor.",
        maximum=1,
        zero_means="auto",
        needs_any=("parameters_every",),
    )
    coin_probability: float = weight_setting(
        0.0,
        "p: probability of a communication in scaffnew, and of full gradients in marina and l_svrg. 0 means 0.1 in "
        "scaffnew, and b/m in l_svrg, for minibatches of b out of m examples. In marina, 0 means the participation "
        "divided by 1 + ω for a compressor with the variance ω, but at most b/(m + b).",
        maximum=1,
        zero_means="auto",
    )
    memory_step_size: float = weight_setting(
        0.0,
        "α: step size with which the memory of diana or lead follows the compressed messages. 0 means 0.5 in lead, and "
        "in diana 1/(1 + ω) for a compressor with the variance ω.",
        maximum=1,
        zero_means="auto",
    )
    momentum: float = mixing_setting(
        0.9,
        "β: momentum coefficient, the fraction of its momentum that a device keeps in a round.",
        role=Role.HYPERPARAMETER,
        minimum=0,
        maximum=1,
        takes_sparse=True,
    )
    message_delay: int = mixing_setting(
        0,
        "Longest delay of a message; each delay is drawn uniformly from 0 to this number.",
        unit="rounds",
        minimum=0,
        absence="no message delay",
        concerns_messages=True,
        displaces=("consensus",),
        takes_sparse=True,
    )
    proximal_weight: float = weight_setting(
        0.1,
        "μ: weight of the proximal term, which pulls devices toward the parameters that they received.",
        symbol="μ",
        destabilizes=True,
    )
    head_steps: int = mixing_setting(
        10,
        "Steps (or epochs) on the head of a model, its last layer, for each step (or epoch) on its body.",
        minimum=0,
        positive=True,
    )
    head: str = mixing_setting(
        "",
        "Layers that stay on each device as its personal head, by their names in the model, joined by +, as in "
        "fc1+fc2. Default: the last matrix multiplication, and the parameters that follow it.",
        separator="+",
        zero_means="auto",
    )
    client_selection: str = mixing_setting(
        "uniform",
        "How the server selects devices under --participation: uniformly, in proportion to their numbers of examples, "
        "or by Power-of-Choice, which samples FACTOR times as many candidates as it needs and takes those with the "
        "highest reported loss.",
        registry=SELECTIONS,
        absence="no client selection",
        neutral="uniform",
        takes_sparse=True,
    )
    server_optimizer: str = mixing_setting(
        "",
        "Optimizer of the server (FedOpt), by its Optax name; it treats the negative mean update of the devices as a "
        "gradient. Default: none, so the server takes the average.",
        registry=OPTIMIZERS,
    )
    server_learning_rate: float = weight_setting(
        0.0,
        "Learning rate of the server; 0 means 1 for --server_optimizer=sgd, momentum or nesterov, 0.001 for feddf, 0.6 "
        "for the mixing rate of fedasync, and otherwise 0.01.",
        zero_means="auto",
        destabilizes=True,
        takes_sparse=True,
    )
    server_epsilon: float = weight_setting(
        1e-3,
        "τ: constant in the denominator of an adaptive --server_optimizer.",
        positive=True,
        shared=True,
        needs_any=("server_optimizer",),
        takes_sparse=True,
    )
    extra_loss_weight: float = weight_setting(
        1.0,
        "Weight of the algorithm's additional loss term, such as the contrastive loss of MOON or the prototype loss "
        "of FedProto.",
        destabilizes=True,
    )

    update_clipping_norm: float = mixing_setting(
        0.0,
        "S: norm to which the server clips each device's update, against backdoors or for --client_epsilon; 0 means 1 "
        "with --client_epsilon, and otherwise no clipping.",
        minimum=0,
        absence="no clipping of updates",
    )

    concurrency: int = timing_setting(
        0, "Number of devices that train at the same time; 0 means all.", minimum=0, zero_means="all"
    )
    buffer_size: int = timing_setting(
        10, "K: number of updates that the server collects in a round.", minimum=0, positive=True
    )
    deadline: float = timing_setting(
        0.0,
        "Simulated seconds after which a server ends a round, and ignores the devices that are late; 0 means none.",
        unit="seconds",
        minimum=0,
        maximum=math.inf,
        absence="no deadline",
    )
    over_selection: float = timing_setting(
        0.0,
        "Additional devices that a server draws, as a fraction of those of --participation, as in 0.3. It ends the "
        "round as soon as the usual number has answered.",
        minimum=0,
        absence="no over-selection",
    )

    consensus: str = distillation_setting(
        "gradient",
        "Consensus rule, by which devices turn their neighbours' soft decisions (soft labels) into distillation "
        "targets. Write your own with @ddjax.consensus_rule.",
        registry=CONSENSUS,
        is_self_explanatory=True,
    )
    consensus_step_size: float = strength_setting(
        0.0,
        "ζ: step size of the consensus; 0 means 0.5, or less if 0.5 could be unstable on the graph.",
        zero_means="auto",
        displaces=("consensus",),
        destabilizes=True,
    )
    consensus_step_size_schedule: str = distillation_setting(
        "constant",
        "Schedule of the consensus step size ζ. The time constant TAU, in rounds, defaults to 300.",
        registry=SCHEDULES,
        displaces=("consensus",),
    )
    uniform_start: bool = distillation_setting(
        False,
        "Whether a device's estimate of the mean soft decision starts uniform over the classes, instead of at its own "
        "first soft decision.",
        takes_sparse=True,
    )
    distillation_weight: float = strength_setting(
        10.0,
        "ρ: weight of the distillation loss relative to the private loss (the loss on a device's own data). A "
        "weight that you give is constant, unless you also give --polyak_limit.",
        default_text="adaptive, as --polyak_limit describes: at most 10, or 6 for distillation with --augment",
        shared=True,
        destabilizes=True,
    )
    polyak_limit: float = strength_setting(
        0.0,
        "c: limit on the distillation weight in each step, as a multiple of Polyak's step size; 0 means the paper's "
        "constant weight. The limit needs SGD, with or without momentum, and a model without BatchNorm.",
        default_text="1, or 0.5 in regression; 0 if you give --distillation_weight",
        is_omitted_at_zero=True,
    )
    distillation_warmup: int = strength_setting(
        0,
        "Rounds in which ρ rises linearly from a tenth of its value to its value.",
        default_text="1000 for models with hidden layers and more than ten classes, unless you give "
        "--distillation_weight; otherwise 0",
        unit="rounds",
        is_omitted_at_zero=True,
    )
    position_mask: str = distillation_setting(
        "",
        "Name of the input, such as attention_mask, that is 0 at the positions which distillation leaves out. It needs "
        "--loss and a dictionary of inputs.",
    )
    divergence: str = distillation_setting(
        "squared_euclidean",
        "Distillation loss: the divergence between a device's soft decisions and their targets; regression allows "
        "only squared_euclidean. In dual_distillation, squared_euclidean compares logits.",
        registry=DIVERGENCES,
        needs_classes=True,
    )
    temperature: float = distillation_setting(
        1.0,
        "Softmax temperature of the soft decisions in the distillation loss (classification only); "
        "augmented_distillation teaches at twice this value. Evaluation and predict always use 1.",
        shared=True,
        idle_warning="its training takes no softmax at this temperature",
        role=Role.HYPERPARAMETER,
        minimum=MIN_TEMPERATURE,
        neutral=1,
        needs_classes=True,
        takes_sparse=True,
    )
    parameters_every: int = distillation_setting(
        0,
        "Rounds between two exchanges of parameters among neighbours with the same model; 0 means that devices "
        "send only soft decisions.",
        if_too_late="no parameters would be sent",
        unit="rounds",
        minimum=0,
    )
    proxy: str = distillation_setting(
        "",
        "Small proxy model that each device trains beside its own model, and uses for all communication. Default: "
        "none; fml uses the first of --models.",
        registry=MODELS,
        alters="models",
        blank_is_value=True,
    )
    server_model: str = distillation_setting(
        "",
        "Model at the server of a protocol that has one. Default: the model that the protocol names.",
        registry=MODELS,
    )
    second_model: str = distillation_setting(
        "",
        "Second model on each device of a protocol that has one. Default: the model that the protocol names.",
        registry=MODELS,
    )
    views: str = distillation_setting(
        "",
        "Random views of the reference examples on which devices teach each other. Default: images (shifts, flips and "
        "CutMix) if all models are CNNs on images, plain for tokens, and otherwise mixtures of two examples.",
        registry=VIEWS,
        zero_means="auto",
    )
    distillation_epochs: int = distillation_setting(
        1, "Epochs of distillation on the reference examples of each round.", minimum=0, positive=True
    )
    pretraining_steps: int = distillation_setting(
        0,
        "Supervised pretraining steps on the labelled reference set, before the first round. The reference set must "
        "be drawn from the training data; only these steps see its labels.",
        unit="steps",
        minimum=0,
    )
    warmup_steps: int = distillation_setting(
        0,
        "Steps on each device's own examples, after the pretraining and before the first exchange.",
        unit="steps",
        minimum=0,
    )
    reference_batch_size: int = distillation_setting(
        64,
        "b: number of reference examples on which devices exchange predictions in each round; 0 means the whole "
        "reference set.",
        unit="examples",
        minimum=0,
        shared=True,
        zero_means="all",
        takes_sparse=True,
    )
    draws_per_example: int = distillation_setting(
        0,
        "D: round t draws its b reference examples from the first b t / D of the reference set, so that each example "
        "is drawn about D times early in the run. With 0, every round draws from the whole set, as in the paper.",
        default_text="16, or 48 in a regression, if devices store their targets; otherwise 0",
        minimum=0,
        takes_sparse=True,
    )
    send_whole_reference: bool = distillation_setting(
        False,
        "Whether devices receive the whole reference set before the first round, instead of each example when the "
        "window of --draws_per_example reaches it. This changes only traffic, simulated time and energy.",
        needs_any=("draws_per_example",),
        takes_sparse=True,
    )

    loss_function: str = _training(
        "",
        "Your own loss, a function (outputs, y) that returns a scalar or a value for each example: its name in a file "
        "of --include or, in Python, the function itself. Your model and the loss then get the data as they are. "
        "Default: cross-entropy for classification, and the squared error for regression.",
        alters="loss",
    )
    optimizer: str = _training(
        "sgd",
        "Optimizer, by its Optax name.",
        registry=OPTIMIZERS,
        shared=True,
        is_main=True,
        displaces=("learning_rate", "weight_decay"),
        takes_sparse=True,
    )
    learning_rate: float = _training(
        0.0,
        "η: learning rate of local training; 0 means 0.05 for SGD and 0.001 for Adam. SGD gets less in regression and "
        "for large inputs, and more for small ones. Other adaptive optimizers get their customary rates.",
        role=Role.HYPERPARAMETER,
        minimum=0,
        shared=True,
        is_main=True,
        zero_means="auto",
        takes_sparse=True,
    )
    learning_rate_schedule: str = _training(
        "constant",
        "Schedule of the learning rate η over the rounds. For example, steps:0.1:800+1200 multiplies η by 0.1 after "
        "800 and after 1200 rounds, and cosine:100 warms up for 100 rounds before it decays. The time constant TAU, "
        "in rounds, defaults to 300.",
        registry=SCHEDULES,
        shared=True,
        takes_sparse=True,
    )
    learning_rate_warmup: int = _training(
        0,
        "Rounds in which η rises linearly to the value of its schedule.",
        unit="rounds",
        minimum=0,
        shared=True,
        takes_sparse=True,
    )
    sam_radius: float = _training(
        0.0,
        "ρ: radius of sharpness-aware minimization (SAM), which doubles the cost of a step; 0 means 0.1 for fedsam, "
        "0.01 for dfedsam, and no SAM for other algorithms.",
        role=Role.HYPERPARAMETER,
        minimum=0,
        is_omitted_at_zero=True,
        takes_sparse=True,
    )
    gradient_noise: float = _training(
        0.0,
        "σ²: expected squared norm of the Gaussian noise that is added to the gradient of each local step.",
        role=Role.HYPERPARAMETER,
        minimum=0,
        is_omitted_at_zero=True,
        takes_sparse=True,
    )
    l1_penalty: float = _penalty(
        0.0, "Weight of the penalty ‖θ‖₁, for methods that have a proximal step.", absence="no L1 penalty"
    )
    nonconvex_penalty: float = _penalty(
        0.0,
        "Weight of the penalty Σ θ_i²/(1 + θ_i²) in each device's loss.",
        is_omitted_at_zero=True,
        takes_sparse=True,
    )
    weight_decay: float = _training(
        0.0,
        "λ: weight decay, as in PyTorch. It is decoupled in optimizers such as adamw; in the others, λ times the "
        "parameters is added to the gradient. 0 means the optimizer's default, which is usually no decay.",
        role=Role.HYPERPARAMETER,
        minimum=0,
        is_omitted_at_zero=True,
        takes_sparse=True,
    )
    augment: str = _training(
        "",
        "Data augmentation of private images in each step, joined by +, as in crop:4+flip. The paper's "
        "distillation, its server, asynchronous and dual variants and FedDF also augment their reference minibatch. "
        "Test images stay as they are. Default: none.",
        registry=AUGMENTATIONS,
        separator="+",
        blank_is_value=True,
    )
    logit_adjustment: float = _training(
        0.0,
        "τ: strength of logit adjustment, a remedy for label skew. The private loss adds τ times the logarithms of a "
        "device's class frequencies to the logits, so that the model does not learn the local class imbalance; 1 "
        "gives the balanced softmax.",
        minimum=0,
        shared=True,
        needs_classes=True,
        takes_sparse=True,
    )
    batch_size: int = _training(
        16,
        "Minibatch size of local training; 0 means all examples of the device.",
        unit="examples",
        minimum=0,
        shared=True,
        is_main=True,
        zero_means="all",
        takes_sparse=True,
    )
    local_steps: int = _training(
        1,
        "Local optimizer steps per round.",
        minimum=0,
        positive=True,
        shared=True,
        excludes="local_epochs",
        is_main=True,
        takes_sparse=True,
    )
    local_epochs: int = _training(
        0,
        "Local epochs per round, as an alternative to --local_steps; with 0, --local_steps applies.",
        minimum=0,
        shared=True,
        displaces=("local_steps",),
        takes_sparse=True,
    )
    personal_steps: int = _training(
        0,
        "Steps of local fine-tuning (personalization) after the last round. Each device starts from its own or the "
        "server's model, and is then evaluated again on its local test set; this needs --private_test.",
        role=Role.EVALUATION,
        unit="steps",
        minimum=0,
        takes_sparse=True,
    )
    clipping_norm: float = _training(
        1.0,
        "C: norm to which DP-SGD (--epsilon) clips the gradient of each private example.",
        role=Role.DATA,
        minimum=0,
        positive=True,
        absence="no privacy",
        needs_any=("epsilon",),
    )

    epsilon: float = _privacy(
        0.0,
        "ε: differential privacy guarantee of each device for the whole run, enforced by DP-SGD (gradient clipping "
        f"and noise); 0 turns DP-SGD off. It needs dp-accounting: {install_hint('privacy')}.",
        minimum=0,
        maximum=100,
        shared=True,
        alters="steps",
        symbol="ε",
        absence="no privacy",
        privacy_level="example-level",
        is_binding=True,
        displaces=("local_epochs",),
        needs_any=("epsilon",),
    )
    client_epsilon: float = _privacy(
        0.0,
        "ε: differential privacy guarantee for all data of each client, enforced by clipping and noise at a trusted "
        "server (DP-FedAvg); 0 turns it off. It needs dp-accounting, as --epsilon does.",
        role=Role.PROGRAM,
        minimum=0,
        maximum=100,
        symbol="ε",
        absence="no privacy",
        privacy_level="client-level",
        is_binding=True,
        takes_sparse=True,
    )
    delta: float = _privacy(
        1e-5,
        "δ: failure probability of the (ε, δ) guarantee; keep it below 1 divided by the number of examples of any "
        "device or, for --client_epsilon, by the number of devices.",
        minimum=0,
        maximum=1,
        positive=True,
        absence="no privacy",
        needs_any=("epsilon", "client_epsilon", "audit"),
        takes_sparse=True,
    )
    audit: bool = _privacy(
        False,
        "Whether to run a membership-inference attack after the last round, which measures how well an attacker who "
        "sees the messages can identify the training examples; needs --private_test.",
    )

    output_dir: str = _output(
        "",
        "New or empty folder for the results; default runs/<algorithm>-<dataset>-<time>.",
        sweep=Sweep.NEVER,
        is_main=True,
    )
    eval_every: int = _output(
        100,
        "Rounds between two evaluations.",
        role=Role.EVALUATION,
        unit="rounds",
        minimum=0,
        positive=True,
        is_main=True,
        takes_sparse=True,
    )
    metrics: str = _output(
        "",
        "Additional metrics, joined by +. f1_macro, roc_auc, perplexity and confusion (a confusion matrix) are "
        "measured after the last round. Your own functions (outputs, y) are measured in every evaluation: name them in "
        "a file of --include or, in Python, pass a dictionary of them.",
        role=Role.EVALUATION,
        separator="+",
    )
    target_accuracy: str = _output(
        "",
        "Comma-separated mean accuracies, as in 0.6,0.7; the summary says when each was reached and after how many "
        "bytes.",
        sweep=Sweep.WHOLE,
        needs_classes=True,
        separator=",",
    )
    checkpoint_every: int = _output(
        0,
        "Rounds between two checkpoints, a multiple of --eval_every; 0 leaves them to --checkpoint_minutes.",
        unit="rounds",
        minimum=0,
        sweep=Sweep.NEVER,
    )
    checkpoint_minutes: float = _output(
        10.0,
        "Minutes after which a run with a folder writes its next checkpoint; 0 switches this off.",
        unit="minutes",
        minimum=0,
        sweep=Sweep.NEVER,
    )
    model_megabytes: int = _output(
        2**31 - 1,
        "Limit in MB on the trained models that the run saves in its subfolder `models`. If the models of all devices "
        "exceed it, the run saves those of evenly spaced devices.",
        default_text="no limit",
        minimum=0,
        sweep=Sweep.NEVER,
    )
    resume: bool = _output(False, "Whether to continue from the last checkpoint in --output_dir.", sweep=Sweep.NEVER)
    tensorboard: bool = _output(
        False,
        "Whether to also log metrics, settings and figures for TensorBoard. To install TensorBoard, "
        f"{install_hint('tensorboard')}.",
        sweep=Sweep.WHOLE,
    )

    device_chunk: int = _execution(
        0,
        "Number of simulated devices that one accelerator trains in parallel (with vmap); 0 picks a number for the "
        "model and backend.",
        unit="devices",
        minimum=0,
        zero_means="auto",
        is_strategy=True,
    )
    mixing_product: str = _execution(
        "",
        "Execution strategy for multiplying by the mixing matrix W: dense (a matrix multiplication), gather (a sparse "
        "sum over neighbours), or shift (a sum of circular shifts, for circulant graphs such as a ring). Default: the "
        "fastest for the graph, the message size and the hardware.",
        role=Role.PROGRAM,
        shared=True,
        is_strategy=True,
        takes_sparse=True,
        zero_means="auto",
    )
    convolution: str = _execution(
        "",
        "Execution strategy for convolutions: kernels (compiled for this CPU), products (as matrix multiplications) or "
        "native (by the backend). Default: native on a GPU or TPU, and kernels on a CPU, or products if there is no "
        "C++ compiler.",
        role=Role.PROGRAM,
        is_strategy=True,
        takes_sparse=True,
        zero_means="auto",
    )
    micro_batch: int = _execution(
        0,
        "Examples in one forward and backward pass, whose gradients are accumulated over the minibatch; 0 picks a "
        "number for the model and backend.",
        role=Role.PROGRAM,
        unit="examples",
        minimum=0,
        shared=True,
        zero_means="auto",
        is_strategy=True,
        takes_sparse=True,
    )
    precision: str = _execution(
        "float32",
        "Precision of matrix multiplications in training: float32, tf32 or bfloat16, with the consensus in float32; "
        "or float64 for everything.",
        role=Role.PROGRAM,
        takes_sparse=True,
    )
    host_devices: int = _execution(
        0,
        "Number of JAX host devices into which a CPU is divided to work in parallel; 0 means up to one per core.",
        minimum=0,
        maximum=MOST_HOST_DEVICES,
        sweep=Sweep.WHOLE,
        zero_means="auto",
    )
    coordinator_address: str = _execution(
        "",
        "Address host:port of process 0, if several processes share a run; auto if JAX finds the address by itself "
        "(Slurm, Open MPI, …).",
        sweep=Sweep.NEVER,
    )
    num_processes: int = _execution(0, "Number of processes that share the run.", sweep=Sweep.NEVER, zero_means="auto")
    process_id: int = _execution(
        -1,
        "Number of this process, from 0; process 0 writes the files, and the others are silent.",
        sweep=Sweep.NEVER,
        zero_means="auto",
    )
    autotune: bool = _tuning(
        False,
        "Whether to time several execution strategies before training, for up to ten minutes, and to use the fastest. "
        "It tunes --convolution, --device_chunk, --micro_batch, --mixing_product and --cuda_graph, unless you set "
        "them, and caches the result for this program and hardware.",
    )
    cuda_graph: bool = _tuning(
        False,
        "Whether a GPU runs the whole loop over rounds as one CUDA graph, which may speed up short rounds.",
        is_strategy=True,
    )

    # Names and values of parameters. One field holds them all, so that a process can unpickle them before it has
    # included the file that declares them.
    added: tuple[tuple[str, Any], ...] = dataclasses.field(default=())

    def __init__(self, *, added: Iterable[tuple[str, Any]] = (), **keywords: Any):
        keywords = dict(added) | keywords
        keywords |= {name: keywords.pop(flag) for name, flag in FLAG_NAMES.items() if flag in keywords}
        values = {name: keywords.pop(name, None) for name in builtin_fields(self)}
        parameters = {name: value for name, value in keywords.items() if value is not None}
        vars(self).update(values, added=tuple(sorted(parameters.items())))
        if names := keywords.keys() - {"flagfile"}:
            for name in sorted(names - self._list_fields().keys()):
                raise TypeError(f"Settings() got an unexpected keyword argument {name!r}")

    def _list_fields(self) -> dict[str, Field]:
        """Return the accepted settings, including the parameters that included files and given objects declare."""
        include_named_files(keywords := self.list_keywords())
        with offer_parameters(keywords):
            return setting_fields(Settings)

    if not TYPE_CHECKING:  # which would accept misspelled attributes

        def __getattr__(self, name: str) -> Any:
            if name in (added := dict(self.added)) or (not name.startswith("_") and name in self._list_fields()):
                return added.get(name)
            raise AttributeError(f"'Settings' object has no attribute {name!r}", name=name, obj=self)

    def __repr__(self) -> str:
        return f"Settings({', '.join(f'{name}={value!r}' for name, value in self.list_keywords().items())})"

    def __reduce__(self) -> tuple:
        return _unpickle_request, (pickle_with_functions(vars(self)),)

    def __eq__(self, settings: object) -> bool:
        """Compare the values; a Python object differs from a registered component of the same name."""

        def identify(values: dict[str, Any]) -> tuple:
            return values, {named.digest for named in bound_objects(*values.values()) if named.digest}

        is_same_kind = isinstance(settings, Settings) and type(settings) is type(self)
        return is_same_kind and identify(self.values()) == identify(cast(Settings, settings).values())

    def __hash__(self) -> int:
        return hash(repr(sorted(self.values().items())))

    def list_keywords(self) -> dict[str, Any]:
        """Return the keywords that were given, as they were given."""
        values = {name: getattr(self, name) for name in builtin_fields(self)} | dict(self.added)
        return {name: value for name, value in values.items() if value is not None}

    def convert(self) -> Converted:
        """Read the flag file, and replace each object by a name that has the object attached.

        Raises:
          InputError: a value has the wrong type or is out of bounds, or the flag file cannot be read.
        """
        fields = self._list_fields()
        converted = convert_keywords(self.list_keywords(), fields)
        for name, value in converted.values.items():
            fields[name].check(value)
            converted.values[name] = fields[name].cast(value)
        return converted

    def check(self) -> None:
        """Raise `InputError` if a value has the wrong type or is out of bounds."""
        self.convert()

    def values(self) -> dict[str, Any]:
        """Return name → value for the given settings and those of the flag file, with objects as their names."""
        return self.convert().values


def _unpickle_request(attributes: bytes) -> Settings:
    request = object.__new__(Settings)  # the constructor would import the files of `include`
    vars(request).update(load_code(attributes))
    return request


def select_fields[T](read: Callable[[Field], T]) -> dict[str, T]:
    """Return name → `read(field)` for the built-in settings for which that is true or not empty."""
    return {name: value for name, field in builtin_fields(Settings).items() if (value := read(field))}


SCHEDULE_SETTINGS = select_fields(lambda field: field.registry is SCHEDULES).keys()
