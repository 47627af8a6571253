"""Descriptions: the differences between store and job, as sentences."""

from __future__ import annotations

import dataclasses
from dataclasses import replace
from typing import Any

import pytest

from tests.ps.store.manifests import DESCRIPTION, make_manifest
from trilith.base.errors import SpecError
from trilith.ps.admission import AdmitAfter, AdmitWithProbability
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.optimizers import AdaGrad, FtrlProximal, Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.shard import ShardSpec
from trilith.ps.store.changes.compatibility import find_incompatibilities
from trilith.ps.store.description import describe_model, parse_slot_ttl
from trilith.ps.store.manifest import decode_manifest, encode_manifest
from trilith.ps.store.names import manifest_name
from trilith.ps.table.spec import SlotPolicy, TableSpec

USERS = TableSpec(
    "users",
    8,
    AdaGrad(),
    Initializer("uniform", 0.01),
    (SlotPolicy(1, ttl_s=60, admission=AdmitAfter(3)), SlotPolicy(2)),
)
ITEMS = TableSpec("items", 1, FtrlProximal())
WEIGHTS = DenseSpec("w", (4, 2), AdaGrad())
BIAS = DenseSpec("b", (), Sgd())


def spec(
    tables: tuple[TableSpec, ...] = (USERS, ITEMS),
    dense: tuple[DenseSpec, ...] = (WEIGHTS, BIAS),
    **changes: Any,
) -> ShardSpec:
    return ShardSpec("model", tables, dense, **changes)


STORED = describe_model([spec()])


def differences_to(job: ShardSpec, *reset: str) -> list[str]:
    return find_incompatibilities(STORED, describe_model([job]), reset)


def users(**changes: Any) -> ShardSpec:
    return spec((dataclasses.replace(USERS, **changes), ITEMS))


def test_description_combines_all_shard_specs() -> None:
    first, other = spec(dense=(WEIGHTS,)), spec(dense=(BIAS,), shard=1)
    assert describe_model([first, other]) == STORED
    assert STORED.tables["users"].slots == {
        1: "kept 60 s, admitted after 3 occurrences",
        2: "kept for ever, all admitted",
    }
    assert STORED.dense["w"].state_size == 8
    for wrong in ([], [first, spec(seed=1)], [first, users(width=2)]):
        with pytest.raises(SpecError):
            describe_model(wrong)


@pytest.mark.parametrize(
    "job",
    [
        spec(),
        spec((ITEMS, USERS)),
        spec(
            (USERS, ITEMS, TableSpec("new", 3, Sgd())), (WEIGHTS, BIAS, DenseSpec("n", (), Sgd()))
        ),
        users(slots=(*USERS.slots, SlotPolicy(9))),
        users(slots=(SlotPolicy(1, learning_rate=0.5), SlotPolicy(2, ttl_s=5))),
        users(slots=(SlotPolicy(1, admission=AdmitWithProbability(0.5)), SlotPolicy(2))),
        users(rule=AdaGrad(learning_rate=0.5), capacity_rows=10, on_full="evict"),
    ],
)
def test_allowed_changes_are_not_reported_as_differences(job: ShardSpec) -> None:
    assert differences_to(job) == []


@pytest.mark.parametrize(
    ("job", "sentences"),
    [
        (users(width=16), ["table users: width is 16 in the job, 8 in the store"]),
        (
            users(rule=Sgd()),
            ["table users: optimizer is sgd in the job, adagrad in the store"],
        ),
        (
            users(initializer=Initializer("normal", 0.1, leading_zeros=1)),
            [
                "table users: initializer is normal 0.1, first 1 at 0 in the job, uniform 0.01 in the store"
            ],
        ),
        (
            users(slots=(SlotPolicy(1),)),
            ["table users: slot 2 is in the store, not in the job (to drop it: users.2)"],
        ),
        (spec((USERS,)), ["table items is in the store, not in the job"]),
        (spec(dense=(BIAS,)), ["dense variable w is in the store, not in the job"]),
        (
            spec(dense=(BIAS, DenseSpec("w", (4, 3), AdaGrad()))),
            ["dense variable w: shape is [4, 3] in the job, [4, 2] in the store"],
        ),
        (
            spec(seed=3),
            [
                (
                    "the seed is 3 in the job, 0 in the store; it determines the "
                    "initial values of new embeddings"
                )
            ],
        ),
    ],
)
def test_each_difference_is_described_in_a_sentence(job: ShardSpec, sentences: list[str]) -> None:
    assert differences_to(job) == sentences


def test_a_feed_that_removes_its_further_labels_is_told_what_to_reset() -> None:
    stored = describe_model([spec((USERS, ITEMS, TableSpec("@label_sums", 8, Sgd())))])
    [sentence] = find_incompatibilities(stored, STORED)
    assert "to keep only the click, start once with --reset @label_sums" in sentence


def test_reset_tables_slots_and_variables_are_not_reported_as_differences() -> None:
    job = spec((dataclasses.replace(USERS, width=3),), (BIAS,))
    assert len(differences_to(job)) == 3
    assert differences_to(job, "users", "items") == [
        "dense variable w is in the store, not in the job"
    ]
    assert differences_to(job, "users", "items", "w") == []
    assert differences_to(users(slots=(SlotPolicy(1),)), "users.2") == []


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"admission": AdmitAfter(1), "ttl_s": 5}, "kept 5 s, all admitted"),
        ({"admission": AdmitAfter(2)}, "kept for ever, admitted after 2 occurrences"),
        ({"admission": AdmitWithProbability(1.0)}, "kept for ever, all admitted"),
        (
            {"admission": AdmitWithProbability(0.5), "learning_rate": 0.1},
            "kept for ever, admitted with probability 0.5, learning rate 0.1",
        ),
    ],
)
def test_the_settings_of_a_slot_are_stored_as_text(settings, words):
    table = TableSpec("t", 1, Sgd(), slots=(SlotPolicy(0, **settings),))
    assert describe_model([ShardSpec("m", (table,))]).tables["t"].slots == {0: words}
    assert parse_slot_ttl(words) == settings.get("ttl_s")


def test_a_manifest_records_which_variables_are_sliced():
    dense = DESCRIPTION.dense | {"large": replace(DESCRIPTION.dense["mlp.w"], sliced=True)}
    made = replace(make_manifest(1), description=replace(DESCRIPTION, dense=dense))
    assert decode_manifest(encode_manifest(made), manifest_name(made.at)) == made
