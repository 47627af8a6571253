"""Kernels that generate synthetic click logs; ingest.sources.datasets.synthetic describes their model."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import inlined, kernel, with_signature
from trilith.ingest.kernels.draws import hash_normal, hash_uniform, salted_hash, zipf_rank

if TYPE_CHECKING:
    import numpy.typing as npt

    from trilith.base.arrays import F32, F64, I32, I64, Bool
    from trilith.ingest.kernels.draws import Whole

# Salts: one per quantity that is drawn, so that no two draws are correlated.
_USER, _USER_FADE, _ITEM, _ITEM_FADE, _POSITION, _CLICK, _MALFORMED, _NOISE = range(8)
_EFFECT, _KIND, _EXTRA, _COUNT, _PHASE, _NUMBER, _LISTED = range(10, 17)
_SEGMENT_EFFECT, _DEVICE_EFFECT, _CATEGORY_EFFECT, _TAG_EFFECT, _PAIR_EFFECT = range(20, 25)
_USER_SLOT, _ITEM_SLOT, _FIELD = range(30, 33)

# An ID is its popularity slot + ID_STRIDE * its generation, which is below 2^48 for 2^24 generations.
ID_STRIDE = 1 << 24
# The final fraction of an ID's lifetime, during which its successor fades in.
_FADE = 0.25
MAX_LISTED = 3

# The indices of the arguments `population`, `effects` and `levels` of make_clicks().
_USERS, _USER_EXPONENT, _USER_LIFE_S, _ITEMS, _ITEM_EXPONENT, _ITEM_LIFE_S, _GROWTH = range(7)
(
    _BIAS,
    _USER_SCALE,
    _ITEM_SCALE,
    _DRIFT_SCALE,
    _KIND_SCALE,
    _TAG_SCALE,
    _POSITION_SCALE,
    _HOUR_SCALE,
    _INTERACTION_SCALE,
    _NUMBER_SCALE,
    _DRIFT_PERIOD_S,
) = range(11)
_SEGMENTS, _DEVICES, _CATEGORIES, _TAGS = range(4)

_POSITIONS = 5
_MEAN_AGE = 38.0
_US_PER_HOUR = 3_600_000_000


@inlined
def _id_at_rank(seed: np.uint64, salt: int, slot: Whole, age: float, u: float) -> np.int64:
    """Return the ID at a given popularity rank and time in synthetic data, where new IDs replace old ones.

    slot: The rank. age: The elapsed time in lifetimes. u: A uniform draw that chooses between an ID and its
    successor.
    """
    # Each rank has a random phase, so that the ranks do not all change their IDs at once.
    lifetimes = age + hash_uniform(salted_hash(salted_hash(seed, salt), slot))
    generation = np.int64(lifetimes)
    # This share is negative until the last _FADE of a lifetime, during which it rises from 0 to 1.
    successor_share = (lifetimes - generation - (1.0 - _FADE)) / _FADE
    if u < successor_share:
        generation += 1
    return np.int64(slot + generation * ID_STRIDE)


@inlined
def _draw_category(bits: np.uint64, n: Whole) -> np.int64:
    """Draw a category in [0, n), where lower numbers are more frequent."""
    u = hash_uniform(bits)
    return np.int64(u * u * n)


@with_signature(matrices="integers reals noise")
@kernel
def make_clicks(
    seed: np.uint64,
    first: int,
    stride: int,
    start_us: int,
    us_per_record: float,
    population: F64,
    effects: F64,
    levels: I64,
    malformed_share: float,
    integers: I64,
    reals: F32,
    tags: I64,
    tag_offsets: I32,
    interests: I64,
    interest_offsets: I32,
    noise: I64,
    clicks: npt.NDArray[np.int8],
    truth: F64,
    malformed: Bool,
) -> None:
    """Generate the synthetic records first, first + stride, ... in place, n = len(clicks) in total.

    The inputs are:

    population: float64[7]. The number, Zipf exponent and lifetime in seconds of users, the same for items, and the
        relative growth of both numbers per record.
    effects: float64[11], in the order of the fields of ClickEffects.
    levels: int64[4]. The numbers of segments, devices, categories and tags.

    The outputs are:

    integers: int64[7, n]. The rows are time, user, item, segment, device, category and position.
    reals: float32[2, n]. The rows are age and price.
    tags, interests: int64[MAX_LISTED * n]. The lists of all records, delimited by their offsets, int32[n + 1].
    noise: int64[k, n]. Values that have no effect on clicks.
    clicks, truth, malformed: For each record, the label, its true probability, and whether to reject the record.
    """
    n_tags = 0
    n_interests = 0
    tag_offsets[0] = 0
    interest_offsets[0] = 0
    two_pi = 2.0 * math.pi
    for j in range(len(clicks)):
        index = first + j * stride
        event_ts_us = start_us + np.int64(index * us_per_record)
        elapsed_s = index * us_per_record * 1e-6
        key = salted_hash(seed, index)
        growth = 1.0 + population[_GROWTH] * index

        # Draw the user and the item by popularity.
        slot = zipf_rank(
            hash_uniform(salted_hash(key, _USER)),
            population[_USERS] * growth,
            population[_USER_EXPONENT],
        )
        user = _id_at_rank(
            seed,
            _USER_SLOT,
            slot,
            elapsed_s / population[_USER_LIFE_S],
            hash_uniform(salted_hash(key, _USER_FADE)),
        )
        slot = zipf_rank(
            hash_uniform(salted_hash(key, _ITEM)),
            population[_ITEMS] * growth,
            population[_ITEM_EXPONENT],
        )
        item = _id_at_rank(
            seed,
            _ITEM_SLOT,
            slot,
            elapsed_s / population[_ITEM_LIFE_S],
            hash_uniform(salted_hash(key, _ITEM_FADE)),
        )

        # Attributes depend only on the user's or item's key, so they are the same in every record.
        user_key = salted_hash(salted_hash(seed, _USER_SLOT), user)
        item_key = salted_hash(salted_hash(seed, _ITEM_SLOT), item)
        segment = _draw_category(salted_hash(user_key, _KIND), levels[_SEGMENTS])
        device = _draw_category(salted_hash(user_key, _EXTRA), levels[_DEVICES])
        category = _draw_category(salted_hash(item_key, _KIND), levels[_CATEGORIES])
        position = _draw_category(salted_hash(key, _POSITION), _POSITIONS)
        age = _MEAN_AGE + 12.0 * hash_normal(salted_hash(user_key, _NUMBER))
        log_price = 2.0 + 0.8 * hash_normal(salted_hash(item_key, _NUMBER))

        # Draw the item's tags and the user's interests. Element k of a list has the salt _LISTED + 100 * (k + 1).
        tag_effect = 0.0
        count_tags = 1 + np.int64(salted_hash(item_key, _COUNT) % np.uint64(MAX_LISTED))
        for k in range(count_tags):
            tag = _draw_category(salted_hash(item_key, _LISTED + 100 * (k + 1)), levels[_TAGS])
            tags[n_tags] = tag
            n_tags += 1
            tag_effect += hash_normal(salted_hash(salted_hash(seed, _TAG_EFFECT), tag))
        tag_offsets[j + 1] = n_tags

        matched = 0.0
        count_interests = 1 + np.int64(salted_hash(user_key, _COUNT) % np.uint64(MAX_LISTED))
        for k in range(count_interests):
            interest = _draw_category(
                salted_hash(user_key, _LISTED + 100 * (k + 1)), levels[_CATEGORIES]
            )
            interests[n_interests] = interest
            n_interests += 1
            if interest == category:
                matched = 1.0
        interest_offsets[j + 1] = n_interests

        # Add up the effects. Position, hour, price and age are centered, so that the bias sets the typical logit.
        hour = (event_ts_us // _US_PER_HOUR) % 24
        phase = hash_uniform(salted_hash(item_key, _PHASE))
        pair = salted_hash(
            salted_hash(seed, _PAIR_EFFECT), segment * levels[_CATEGORIES] + category
        )
        logit = (
            effects[_BIAS]
            + effects[_USER_SCALE] * hash_normal(salted_hash(user_key, _EFFECT))
            + effects[_ITEM_SCALE] * hash_normal(salted_hash(item_key, _EFFECT))
            + effects[_DRIFT_SCALE]
            * math.sin(two_pi * (elapsed_s / effects[_DRIFT_PERIOD_S] + phase))
            + effects[_KIND_SCALE]
            * hash_normal(salted_hash(salted_hash(seed, _SEGMENT_EFFECT), segment))
            + effects[_KIND_SCALE]
            * hash_normal(salted_hash(salted_hash(seed, _DEVICE_EFFECT), device))
            + effects[_KIND_SCALE]
            * hash_normal(salted_hash(salted_hash(seed, _CATEGORY_EFFECT), category))
            + effects[_TAG_SCALE] * tag_effect / count_tags
            + effects[_POSITION_SCALE] * (2.0 - position)
            + effects[_HOUR_SCALE] * math.sin(two_pi * (hour - 15.0) / 24.0)
            + effects[_INTERACTION_SCALE] * (hash_normal(pair) + matched)
            - effects[_NUMBER_SCALE] * ((log_price - 2.0) + (age - _MEAN_AGE) / 24.0)
        )
        probability = 1.0 / (1.0 + math.exp(-logit))

        integers[0, j] = event_ts_us
        integers[1, j] = user
        integers[2, j] = item
        integers[3, j] = segment
        integers[4, j] = device
        integers[5, j] = category
        integers[6, j] = position
        reals[0, j] = age
        reals[1, j] = math.exp(log_price)
        for k in range(len(noise)):
            noise[k, j] = np.int64(salted_hash(salted_hash(key, _NOISE), k) % np.uint64(1000))
        clicks[j] = hash_uniform(salted_hash(key, _CLICK)) < probability
        truth[j] = probability
        malformed[j] = hash_uniform(salted_hash(key, _MALFORMED)) < malformed_share


@with_signature(matrices="categories numbers")
@kernel
def make_wide_clicks(
    seed: np.uint64,
    first: int,
    stride: int,
    cardinalities: F64,
    exponent: float,
    bias: float,
    scale: float,
    malformed_share: float,
    categories: I64,
    numbers: F32,
    clicks: npt.NDArray[np.int8],
    truth: F64,
    malformed: Bool,
) -> None:
    """Generate n = len(clicks) synthetic click records with many fields, numbered first, first + stride, ...

    cardinalities: float64[c], the number of IDs in each field, whose frequencies have the Zipf `exponent`.
    bias, scale: The mean and the standard deviation of the logit, to which every field contributes equally.
    categories, numbers: The output IDs, int64[c, n], and long-tailed integers, float32[d, n].
    clicks, truth, malformed: For each record, the label, its true probability, and whether to reject the record.
    """
    n_categories = len(cardinalities)
    per_field = scale / math.sqrt(n_categories + len(numbers))
    for j in range(len(clicks)):
        key = salted_hash(seed, first + j * stride)
        logit = bias
        for f in range(n_categories):
            rank = zipf_rank(hash_uniform(salted_hash(key, _FIELD + f)), cardinalities[f], exponent)
            categories[f, j] = rank
            logit += per_field * hash_normal(salted_hash(salted_hash(seed, _FIELD + f), rank))
        for f in range(len(numbers)):
            salt = _FIELD + n_categories + f
            z = hash_normal(salted_hash(key, salt))
            numbers[f, j] = math.floor(math.exp(1.0 + 1.2 * z))
            sign = 1.0 if salted_hash(salted_hash(seed, salt), 0) & np.uint64(1) else -1.0
            logit += per_field * sign * z
        probability = 1.0 / (1.0 + math.exp(-logit))
        clicks[j] = hash_uniform(salted_hash(key, _CLICK)) < probability
        truth[j] = probability
        malformed[j] = hash_uniform(salted_hash(key, _MALFORMED)) < malformed_share
