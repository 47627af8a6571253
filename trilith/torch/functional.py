"""Masks and losses for a job's PyTorch module (docs/guides/pytorch.md)."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.nn import functional

if TYPE_CHECKING:
    from trilith.model.models.pytorch.inputs import ModuleItems


def padding_mask(history: Tensor, lengths: Tensor) -> Tensor:
    """Return a mask `[n, last]` that is true at the padding of a history `[n, last, dim]`.

    >>> padding_mask(torch.zeros(1, 3, 8), torch.tensor([2])).tolist()
    [[False, False, True]]
    """
    return torch.arange(history.shape[1], device=lengths.device) >= lengths[:, None]


def causal_mask(history: Tensor, lengths: Tensor, heads: int = 1) -> Tensor:
    """Return the attention mask `[n * heads, last, last]` that hides newer entries and padding.

    The history is newest first. Padding attends to itself, because a softmax over no entries is NaN.

    >>> causal_mask(torch.zeros(1, 3, 8), torch.tensor([2])).int().tolist()
    [[[0, 0, 1], [1, 0, 1], [1, 1, 0]]]
    """
    # These broadcast to [query, key]. A key with a lower index than the query is newer.
    keys = torch.arange(history.shape[1], device=lengths.device)
    queries = keys[:, None]
    is_hidden = (keys < queries) | (padding_mask(history, lengths)[:, None] & (keys != queries))
    return is_hidden[:, None].expand(-1, heads, -1, -1).flatten(0, 1)


def oldest_first(history: Tensor, lengths: Tensor) -> Tensor:
    """Reverse the entries of a history `[n, last, dim]`, and keep its padding at the end.

    >>> oldest_first(torch.tensor([[[2], [1], [0]]]), torch.tensor([2])).tolist()
    [[[1], [2], [0]]]
    """
    size = history.shape[1]
    # For a length of 2 and a size of 4, the order is [1, 0, 3, 2]: the entries and the padding are reversed separately.
    order = (lengths[:, None] + size - 1 - torch.arange(size, device=lengths.device)) % size
    return history.gather(1, order[..., None].expand_as(history))


def pairwise_loss(logits: Tensor, labels: Tensor, slates: Tensor) -> Tensor:
    """Return each example's loss against the examples of its slate with lower labels (BPR, RankNet).

    `logits`, `labels` and the result are `[n, labels]`, and each label is ranked separately.
    """
    # is_pair[i, j, label] says that example i should rank above example j. Their loss is softplus(logit j - logit i).
    is_pair = (slates[:, None] == slates)[..., None] & (labels[:, None] > labels)
    return (functional.softplus(logits - logits[:, None]) * is_pair).sum(1)


def sampled_softmax(
    queries: Tensor, vectors: Tensor, ids: Tensor, items: ModuleItems, sampled: Tensor | None = None
) -> Tensor:
    """Return the softmax loss `[k]` of each query's item against other items.

    The scores are corrected for the items' sampling probabilities (Yi et al. 2019, section 3), and a
    query's own item never counts as its negative.

    Args:
        queries: `[k, size]`.
        vectors: `[k, size]`, the vector of each query's item.
        ids: `[k]`, those items, from `items.ids` or `items.histories`.
        items: The argument of the module's loss().
        sampled: The vectors of `items.sampled`. By default, the negatives are the other queries' items.
    """
    negatives, negative_ids = (vectors, ids) if sampled is None else (sampled, items.sampled_ids)
    scores = torch.addmm(-items.log_q[negative_ids], queries, negatives.T)
    # A score this low has no gradient, so the backward pass need not repeat the masking.
    scores.detach().masked_fill_(ids[:, None] == negative_ids, -1e9)
    positives = (queries * vectors).sum(1) - items.log_q[ids]
    # The loss -log(e^p / (e^p + sum(e^s))) equals softplus(logsumexp(s) - p).
    return functional.softplus(scores.logsumexp(1) - positives)
