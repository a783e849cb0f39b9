"""Access to a model's parameters by name, and reading of weights from `.safetensors` files."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from safetensors import SafetensorError, safe_open

from ddjax.errors import InputError, missing_file_error
from ddjax.types import PyTree

# Prefixes that PyTorch adds to all names if a module was wrapped for several GPUs, or compiled.
_WRAPPERS = ("module.", "_orig_mod.")


def by_name(params: PyTree) -> dict[str, Any]:
    """Flatten `params` into a dict that maps the name of each parameter to its array.

    `params` may belong to one device, or to several devices stacked along the first axis. A name is the path of the
    parameter in its model, joined by dots, as in `blocks.0.first.kernel`. For a model that was converted from PyTorch,
    the names are the keys of its `state_dict`.

    Examples:
      >>> from ddjax.models import by_name
      >>> by_name({"hidden": {"kernel": 1, "bias": 2}})
      {'hidden.bias': 2, 'hidden.kernel': 1}
    """
    return {name_path(path): leaf for path, leaf in jax.tree_util.tree_leaves_with_path(params)}


def from_names(named: Mapping[str, Any], like: PyTree) -> PyTree:
    """Invert `by_name`: arrange the `named` leaves in the pytree structure of `like`.

    Examples:
      >>> from ddjax.models import from_names
      >>> from_names({"hidden.bias": 2}, like={"hidden": {"bias": 0}})
      {'hidden': {'bias': 2}}
    """
    return jax.tree_util.tree_map_with_path(lambda path, _: named[name_path(path)], like)


def drop_empty_entries(tree: PyTree) -> PyTree:
    """Remove the entries without leaves from nested dictionaries, so that masks for Optax fit as they do in Flax."""
    if not isinstance(tree, dict):
        return tree
    return {key: drop_empty_entries(value) for key, value in tree.items() if jax.tree.leaves(value)}


def name_path(path: tuple) -> str:
    """Return the name that `by_name` gives the leaf at a key path of JAX."""
    return jax.tree_util.keystr(path, simple=True, separator=".")


def split_complex(array: Any) -> Any:
    """Return a complex array as real numbers `[…, 2]`, as devices hold it; any other array stays as it is."""
    if not jnp.iscomplexobj(array):
        return array
    return array.__array_namespace__().stack([array.real, array.imag], axis=-1)


def load_weights(path: str) -> dict[str, np.ndarray]:
    """Read a `.safetensors` file into a dict that maps the name of each weight to its array.

    PyTorch's counts of minibatches (`num_batches_tracked`) are left out, because no prediction depends on them. The
    function also accepts a file in which a ddjax run has saved its server model. A tied weight, which
    `safetensors.torch.save_model` stores only once, is returned under each of its names.

    Raises:
      InputError: the file is missing, is not a `.safetensors` file, or holds the models of several devices.
    """
    file = Path(path).expanduser()
    if not file.is_file():
        raise missing_file_error(path)
    try:
        with safe_open(file, "numpy") as content:
            weights = {name: content.get_tensor(name) for name in content.keys()}  # noqa: SIM118 (no mapping)
            metadata = content.metadata() or {}
    except (OSError, SafetensorError) as error:
        raise InputError(
            f"{path!r} is not a .safetensors file ({error}); PyTorch writes one with "
            "safetensors.torch.save_model(model, FILE)"
        ) from None
    except (TypeError, AttributeError) as error:
        raise InputError(f"{path!r} has numbers of a type that ddjax cannot read ({error}); save float32") from None
    weights = {alias: weights[name] for alias, name in metadata.items() if name in weights} | weights
    if "devices" in metadata:  # written by a run, whose models are stacked
        if (count := max(map(len, weights.values()))) > 1:
            raise InputError(
                f"{path!r} holds the models of {count} devices; save one of them with "
                "safetensors.numpy.save_file(ddjax.load_run(FOLDER).models.weights(DEVICE), FILE)"
            )
        weights = {name: array[0] for name, array in weights.items()}
    for wrapper in _WRAPPERS:
        if weights and all(name.startswith(wrapper) for name in weights):
            weights = {name.removeprefix(wrapper): array for name, array in weights.items()}
    return {name: array for name, array in weights.items() if not name.endswith("num_batches_tracked")}
