"""The options and attributes of nn.Embedding and nn.EmbeddingBag that a growing table does not support."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from trilith.base.errors import SpecError

if TYPE_CHECKING:
    from collections.abc import Mapping


class Unsupported(NamedTuple):
    """An option that must keep PyTorch's default, with the advice for those who need it."""

    default: bool | None
    advice: str


UNSUPPORTED = {
    "num_embeddings": Unsupported(None, "it grows as needed, and len() returns its number of IDs"),
    "max_norm": Unsupported(None, "apply torch.renorm() or normalize() to its output"),
    "scale_grad_by_freq": Unsupported(False, "use Adagrad or Adam, which adapt to each ID"),
    "weight": Unsupported(None, "use export() and assign(), or share the module to tie weights"),
    "_weight": Unsupported(None, "use from_pretrained() or assign()"),
    "_freeze": Unsupported(False, "call requires_grad_(False)"),
}


def describe_unsupported(name: str) -> str:
    return f"a trilith.torch embedding does not support {name}; {UNSUPPORTED[name].advice}"


def reject_unsupported(options: Mapping[str, Any]) -> None:
    """Raise SpecError unless each option has PyTorch's default, or TypeError if PyTorch has no such option."""
    for name, value in options.items():
        if name not in UNSUPPORTED:
            raise TypeError(f"a trilith.torch embedding has no option {name!r}")
        if value is not UNSUPPORTED[name].default:
            raise SpecError(describe_unsupported(name))
