"""Read the dense variables of a PyTorch module from a saved state dict (init_from.state_dict)."""

from pickle import UnpicklingError
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base.errors import SpecError
from trilith.base.module_calls import runs_module
from trilith.ingest.sources.file_access.files import READ_ERRORS, find_files
from trilith.model.model import BUFFER
from trilith.model.models.pytorch.buffers import BYTES
from trilith.model.models.pytorch.module import import_torch

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32
    from trilith.ps.dense.spec import DenseSpec

# A dense variable's name is one of these prefixes, followed by its key in the state dict.
_PREFIXES = ("module.", BUFFER)


@runs_module
def read_state_dict(url: str, variables: Sequence[DenseSpec], core: Any) -> dict[str, F32]:
    """Return the values of a module's dense variables, by variable name. Raises SpecError or SourceError.

    core: The model that wraps the PyTorch module. A new module from it shows which keys exist, and which are tied.
    """
    try:
        [file] = find_files(url)
        with file.open() as data:
            saved = import_torch().load(data, map_location="cpu", weights_only=True)
        saved = {key: tensor for key, tensor in saved.items() if tensor.numel()}
    except (*READ_ERRORS, UnpicklingError, RuntimeError, AttributeError, LookupError) as error:
        advice = "write it with torch.save(module.state_dict(), FILE)"
        raise SpecError(f"init_from.state_dict is not one file of tensors; {advice}") from error

    by_key = _variables_by_key(variables)
    state = core.variables.spec.create_module().state_dict(keep_vars=True)
    problems = [f"{key} is unexpected" for key in saved if key not in state and key not in by_key]
    saved = _with_tied_parameters(saved, state)
    problems += [f"{key} is missing" for key in by_key if key not in saved]

    values = {}
    for key in sorted(by_key.keys() & saved.keys()):
        tensor = saved[key]
        name = by_key[key].name
        shape = by_key[key].shape
        array = np.atleast_1d(tensor.float().numpy(force=True))
        values[name] = array
        if name.startswith(BUFFER):  # a buffer is flat, and follows a count that marks it as set
            values[name] = np.insert(array, 0, 1)
            array = array.ravel()
            shape = (shape[0] - 1,)

        # An integer tensor must survive the conversion to float32.
        is_exact = tensor.is_floating_point() or tensor.float().long().equal(tensor.long())
        if array.shape != shape:
            problems.append(f"{key} has the shape {[*array.shape]} instead of {[*shape]}")
        elif not (is_exact and np.isfinite(array).all()):
            problems.append(f"{key} has a value that is not finite or does not fit float32")

    if problems:
        raise SpecError(f"{file} does not fit the module: {', '.join(problems)}; change either")
    return values


def _variables_by_key(variables: Sequence[DenseSpec]) -> dict[str, DenseSpec]:
    """Return the module's parameters and buffers by their keys in a state dict."""
    by_key = {}
    for variable in variables:
        for prefix in _PREFIXES:
            if variable.name.startswith(prefix) and not variable.name.endswith(BYTES):
                by_key[variable.name.removeprefix(prefix)] = variable
    return by_key


def _with_tied_parameters(saved: dict[str, Any], state: dict[str, Any]) -> dict[str, Any]:
    """Give all keys of a tied parameter the same saved tensor. The last key wins, as in load_state_dict()."""
    # Keys are tied if they have the same tensor object in `state`, which is the state dict of a new module.
    saved_by_id = {id(tensor): saved[key] for key, tensor in state.items() if key in saved}
    tied = {
        key: saved_by_id[id(tensor)] for key, tensor in state.items() if id(tensor) in saved_by_id
    }
    return saved | tied
