"""Every job file key has a description and valid examples."""

from __future__ import annotations

import json
import sys
from dataclasses import fields, is_dataclass
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

import pytest
from pydantic import BaseModel, TypeAdapter
from pydantic.fields import FieldInfo
from typer.testing import CliRunner

from trilith.base.section import declared_keys
from trilith.cli.app import app
from trilith.job import job_schema
from trilith.job.schema.document import parse_document
from trilith.job.schema.reference import build_reference, format_value
from trilith.job.schema.settings import JobSettings
from trilith.ps.optimizers import OPTIMIZERS, optimizer_from_mapping

if TYPE_CHECKING:
    from collections.abc import Iterator


def keys_of(section: Any) -> dict[str, FieldInfo]:
    if issubclass(section, BaseModel):
        return section.model_fields
    names = vars(sys.modules[section.__module__])
    return {
        field.name: FieldInfo.from_annotated_attribute(
            eval(field.type, names) if isinstance(field.type, str) else field.type,  # noqa: S307
            field,
        )
        for field in fields(section)
        if field.metadata  # fields without metadata are not job file keys
    }


def sections(annotation: Any) -> Iterator[type]:
    """The sections of a job file that a type refers to, and those within them."""
    if isinstance(annotation, type) and (
        is_dataclass(annotation) or issubclass(annotation, BaseModel)
    ):
        yield annotation
        for field in keys_of(annotation).values():
            yield from sections(field.annotation)
    for inner in get_args(annotation):
        yield from sections(inner)


KEYS = {
    f"{section.__name__}.{name}": field
    for section in sections(JobSettings)
    for name, field in keys_of(section).items()
    if len(get_args(field.annotation)) != 1  # a kind is described by its section
}


@pytest.mark.parametrize("field", KEYS.values(), ids=KEYS)
def test_every_key_has_a_description_and_valid_examples(field: FieldInfo) -> None:
    assert field.description, "say what the key means: key(description, example)"
    assert field.description.endswith(".")
    assert field.examples, "give an example: key(description, example)"
    adapter = TypeAdapter[Any](field.rebuild_annotation())
    for example in field.examples:
        adapter.validate_json(json.dumps(example), strict=True)
        text = f"key: {format_value(example)}"
        if "${" not in text:
            assert parse_document(text, "job", Path(), {}).root == {"key": example}


def test_only_the_first_two_levels_of_a_job_declare_scopes() -> None:
    """A definition keeps or omits deeper keys with their parent, and would ignore their own scopes."""

    def members(annotation: Any) -> set[Any]:
        return (
            {annotation}
            if isinstance(annotation, type)
            else {*chain(*map(members, get_args(annotation)))}
        )

    scoped = {
        section
        for section in sections(JobSettings)
        if any(field.metadata.get("scope") for field in declared_keys(section).values())
    }
    top_level = [members(field.annotation) for field in JobSettings.model_fields.values()]
    assert JobSettings in scoped
    assert scoped <= {JobSettings}.union(*top_level)


def test_every_optimizer_setting_has_a_valid_example() -> None:
    part = next(
        part for part in build_reference(job_schema()) if part.place == "tables.NAME.optimizer"
    )
    assert part.kinds.keys() == OPTIMIZERS.keys()
    for kinds, keys in part.keys.items():
        for key in keys:
            for kind in kinds:
                text = f"{{kind: {kind}, {key.name}: {key.example}}}"
                optimizer_from_mapping(parse_document(text, "job", Path(), {}).root)


@pytest.mark.parametrize(
    ("requested", "reported"),
    [
        ("train.max_jump", "train.max_jump  (duration or null; default 30d)"),
        ("ttl", "features.ttl  (duration or null; default null)"),
        ("features[user].ttl", "features.ttl  (duration or null; default null)"),
        ("tables.default.optimizer", "tables.optimizer"),
        ("serve", "serve"),
    ],
)
def test_job_reference_finds_a_key_by_an_inexact_path(requested: str, reported: str) -> None:
    found = CliRunner().invoke(app, ["job", "reference", requested])
    assert (found.exit_code, found.stdout.splitlines()[0]) == (0, reported)


def test_an_unknown_key_is_rejected_with_a_suggestion() -> None:
    found = CliRunner().invoke(app, ["job", "reference", "train.batch_sise"])
    assert found.exit_code == 2
    assert "batch_size?" in found.stderr


def test_setting_one_key_of_a_section_changes_no_other_default() -> None:
    defaults = {
        f"{section.__name__}.{name}": field.get_default(call_default_factory=True)
        for section in set(sections(JobSettings))
        for name, field in keys_of(section).items()
    }
    nested = {
        name: value
        for name, value in defaults.items()
        if is_dataclass(value) or isinstance(value, BaseModel | dict)
    }
    assert {"StoreSection.keep", "RolesSection.coordinator"} <= nested.keys()
    assert [name for name, value in nested.items() if value != type(value)()] == []
